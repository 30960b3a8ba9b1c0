"""Client of the test shop that uses requests."""

import sys

import requests

base, name = sys.argv[1:]
with requests.Session() as client:
    for product in (name, name * 100_000):
        made = client.post(f"{base}/api/products", json={"name": product, "price": 250})
        print(client.get(base + made.headers["Location"]).text)
    print(client.post(f"{base}/login", data={"name": name}).text)
    print(client.post(f"{base}/cart", data={"name": "tea"}).text)
