"""A small Flask shop with forms, a login and a JSON API. It has no crowd-specific code."""

from __future__ import annotations

import gzip
import itertools
import secrets
import time

from flask import Flask, abort, flash, get_flashed_messages, redirect, request, session, url_for

PAGE = """<!doctype html><title>{title}</title>{content}
<form method="post"><input name="name" value="{name}"><button>Send</button></form>"""


def make_shop():
    """Return the application. While `down` is true it responds 503, like a dead backend's proxy."""
    app = Flask("shop")
    app.secret_key = secrets.token_bytes(16)
    app.down = False
    products, carts, numbers = {}, {}, itertools.count(1)

    @app.before_request
    def fail_while_down():
        if app.down:
            abort(503)

    # --- The JSON API -----------------------------------------------------------------------------

    def validate_product(data):
        if not isinstance(data, dict):
            return {"": "expected an object"}
        found = {}
        if not str(data.get("name", "")).strip():
            found["name"] = "is needed"
        if not isinstance(data.get("price"), int) or data["price"] < 0:
            found["price"] = "has to be a number of cents"
        return found

    @app.post("/api/products")
    def create():
        data = request.get_json()
        if problems := validate_product(data):
            return {"errors": problems}, 422
        existing = list(products.values())  # other threads add products meanwhile
        if any(data["name"] == product["name"] for product in existing):
            return {"errors": {"name": "is taken"}}, 409
        number = next(numbers)
        products[number] = {"id": number, "name": data["name"], "price": data["price"]}
        return products[number], 201, {"Location": url_for("one", number=number)}

    @app.get("/api/products")
    def everything():
        return list(products.values())

    @app.route("/api/products/<int:number>", methods=["GET", "PATCH", "DELETE"])
    def one(number):
        if number not in products:
            return {"errors": {"id": "is unknown"}}, 404
        if request.method == "DELETE":
            del products[number]
            return "", 204
        if request.method == "PATCH":
            products[number] |= request.get_json()
        return products[number]

    @app.post("/api/search")
    def search():
        """Return a large response, compressed if the client accepts gzip."""
        found = (b'{"name": "%06d"}\n' % number for number in range(request.get_json()["count"]))
        body, headers = b"".join(found), {"Content-Type": "application/x-ndjson"}
        if "gzip" in request.accept_encodings:
            return gzip.compress(body), 200, headers | {"Content-Encoding": "gzip"}
        return body, 200, headers

    @app.post("/api/slow")
    def slow():
        time.sleep(request.get_json()["seconds"])
        return {"done": True}, 201

    # --- Pages ------------------------------------------------------------------------------------

    @app.get("/")
    def home():
        content = "".join(f"<p>{message}</p>" for message in get_flashed_messages())
        return PAGE.format(title="Shop", content=content, name=session.get("name", ""))

    @app.route("/login", methods=["GET", "POST"])
    def login():
        name = request.form.get("name", "")
        if request.method == "POST" and name.isalpha():
            session["name"] = name
            response = redirect(url_for("home"))
            response.set_cookie("seen", "yes")
            flash(f"Welcome, {name}")
            return response
        content = "<p>Only letters, please</p>" if request.method == "POST" else ""
        return PAGE.format(title="Log in", content=content, name=name)

    @app.post("/cart")
    def cart():
        if "name" not in session:
            return redirect(url_for("login", next="/cart"))
        carts.setdefault(session["name"], []).append(request.form["name"])
        return redirect(url_for("thanks"), 303)

    @app.get("/thanks")
    def thanks():
        return f"{len(carts[session['name']])} in the cart"

    return app
