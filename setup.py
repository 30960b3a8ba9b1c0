"""crowd's metadata, what it needs, and what it installs.

A lower bound is the version whose interface the code uses, the first one with wheels for Python
3.13, or the first one without a known advisory; only pysyncobj is pinned exactly, as the guard
overrides its private methods and each override was proven against this one version
(docs/internals/engine-defects.md). What is installed in this tree is in requirements.lock.
"""

import re
from pathlib import Path

from setuptools import find_packages, setup

HERE = Path(__file__).parent
VERSION = re.search(r'__version__ = "([^"]+)"', (HERE / "crowd/__init__.py").read_text("utf-8"))[1]

REQUIRES = [
    "pysyncobj==0.3.17",  # exactly: I1 rests on overrides of its private methods
    "Twisted>=26.10.0",  # CVE-2026-115775 before
    "pyOpenSSL>=26.5.1",  # first that takes cryptography 51
    "service-identity>=24.1.0",  # both sides' identity, checked by crowd itself
    "idna>=3.15",  # host names of https consumers; CVE-2026-45409 before
    "cryptography>=51.0",  # first wheels with OpenSSL 4.1.1; CVE-2026-120667 before
    "klein>=24.8.0",  # handlers that may be coroutines, strict types
    "Werkzeug>=3.1.9",  # the rules beneath Klein, called directly; CVE-2026-102598 before
    "treq>=26.7.0",  # IndexableCookieJar
    "hyperlink>=21.0.0",  # treq's URL type
    "httptools>=0.9.0",  # refuses an empty transfer coding; parse_url cut long targets before 0.8
    "cbor2>=6.2.1",  # depth, indefinite lengths and what may be a key can be bounded
    "google-crc32c>=1.6.0",  # CRC-32C in C; wheels for 3.13
    "msgspec>=0.21.0",  # frozen structs; errors that are ValueErrors
    "prometheus-client>=0.21.0",
    "zope.interface>=8.0",  # what Twisted asks for
    "argcomplete>=3.6",  # loaded only when a shell completes a line
]

# What only some configurations need, imported where they do.
SCHEMA = [
    # route.content.schema; `retriever` and linear-time patterns. Before 1.0 each minor version
    # may change what is called (crowd/config/json_schema.py), so each one is tried before it is taken; older
    # ones were not.
    "jsonschema-rs==0.61.*",
]
AMQP = ["pika>=1.5.2,<2"]  # crowd overrides methods that 2.0 may call otherwise
KAFKA = ["confluent-kafka>=2.13"]  # a producer that can be closed
POSTGRESQL = ["asyncpg>=0.32"]  # older ones were not tried

TEST = [
    "h11>=0.16",  # a second opinion of what a request is; CVE-2025-43859 before
    *SCHEMA,
    *KAFKA,
    *AMQP,
    *POSTGRESQL,
    "hypothesis>=6.100",
    "Flask>=3.1.3",  # a consumer of the kind that crowd must not be noticed by; CVE-2026-27205 before
    "fastapi>=0.121",  # another one, asynchronous
    "uvicorn>=0.34",
    "wsproto>=1.2",  # WebSockets for uvicorn, and an independent implementation of their framing
    "Django>=5.2",  # a consumer on a page of docs/how-to; the last one for Python 3.11
    "cloudevents>=2.2",  # reads what is sent
    "standardwebhooks>=1.0.0",  # the oracle for signatures
    "requests>=2.33",  # clients that producers use; CVE-2026-25645 before
    "httpx>=0.27",
    "aiohttp>=3.14.4",  # PYSEC-2026-4371 before
    "setuptools>=83",  # reads setup.py for a test, and builds the package; CVE-2026-59890 before
    "pytest>=9.0.3",  # CVE-2025-71176 before
    "pytest-xdist>=3.8",  # several files at a time, in their order
    "mypy>=1.13",
    "ruff>=0.8",
]

DOCS = [  # what docs/build makes a site with; older ones were not tried
    "sphinx>=9.0.4",
    "myst-parser>=5.2.1",  # reads Markdown
    "furo>=2025.12.19",  # how it looks
]

setup(
    name="crowd-door",  # `crowd` on the package index is another project
    version=VERSION,
    description="An HTTP front door that never loses what it has acknowledged.",
    long_description=(HERE / "README.md").read_text("utf-8")
    if (HERE / "README.md").exists()
    else "",
    long_description_content_type="text/markdown",
    author="crowd contributors",
    license="MIT",
    python_requires=">=3.11",
    install_requires=REQUIRES,
    extras_require={
        "schema": SCHEMA,
        "kafka": KAFKA,
        "amqp": AMQP,
        "postgresql": POSTGRESQL,
        "test": TEST,
        "dev": TEST,
        "docs": DOCS,
    },
    # A mapping of the root, spelled out: an editable install is then one path entry, which
    # is what makes Twisted find twisted/plugins/ beside its own.
    package_dir={"": "."},
    packages=[*find_packages(include=["crowd", "crowd.*"]), "twisted.plugins"],
    package_data={"crowd": ["py.typed", "admin/page/*"]},
    entry_points={"console_scripts": ["crowd = crowd.cli:main"]},
    zip_safe=False,
    classifiers=[
        "Development Status :: 3 - Alpha",
        "Framework :: Twisted",
        "License :: OSI Approved :: MIT License",
        "Operating System :: POSIX :: Linux",
        "Programming Language :: Python :: 3.11",
        "Programming Language :: Python :: 3.12",
        "Programming Language :: Python :: 3.13",
        "Topic :: Internet :: WWW/HTTP",
    ],
)
