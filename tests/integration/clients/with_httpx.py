"""Client of the test shop that uses httpx."""

import sys

import httpx

base, name = sys.argv[1:]
with httpx.Client(base_url=base, follow_redirects=True, timeout=60) as client:
    for product in (name, name * 100_000):
        made = client.post("/api/products", json={"name": product, "price": 250})
        print(client.get(made.headers["Location"]).text)
    print(client.post("/login", data={"name": name}).text)
    print(client.post("/cart", data={"name": "tea"}).text)
