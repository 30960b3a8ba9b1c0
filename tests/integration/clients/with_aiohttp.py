"""Client of the test shop that uses aiohttp."""

import asyncio
import sys

import aiohttp


async def main(base, name):
    jar = aiohttp.CookieJar(unsafe=True)  # accept cookies from an IP address
    async with aiohttp.ClientSession(base, cookie_jar=jar) as client:

        async def read(method, path, **options):
            async with client.request(method, path, **options) as answer:
                return answer.headers, await answer.text()

        for product in (name, name * 100_000):
            order = {"name": product, "price": 250}
            made, _ = await read("POST", "/api/products", json=order, expect100=True)
            print((await read("GET", made["Location"]))[1])
        print((await read("POST", "/login", data={"name": name}))[1])
        print((await read("POST", "/cart", data={"name": "tea"}))[1])


asyncio.run(main(*sys.argv[1:]))
