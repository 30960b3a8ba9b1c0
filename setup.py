"""Package metadata and dependencies.

Each lower bound is the first version that has the API that crowd uses, and has no known
advisory. pysyncobj is pinned exactly because crowd overrides its private methods,
and each override was verified against that version (docs/internals/engine-defects.md).
requirements.lock pins the versions that are installed in a checkout.
"""

import re
from pathlib import Path

from setuptools import find_packages, setup

HERE = Path(__file__).parent
VERSION = re.search(r'__version__ = "([^"]+)"', (HERE / "crowd/__init__.py").read_text("utf-8"))[1]

REQUIRES = [
    "pysyncobj==0.3.17",  # durability (I1) depends on overrides of its private methods
    "Twisted>=26.10.0",  # fixes CVE-2026-115775
    "pyOpenSSL>=26.5.1",  # first version that supports cryptography 51
    "service-identity>=24.1.0",  # verifies certificate names on both ends of a connection
    "idna>=3.15",  # host names of https consumers; fixes CVE-2026-45409
    "cryptography>=51.0",  # first wheels with OpenSSL 4.1.1; fixes CVE-2026-120667
    "klein>=24.8.0",  # coroutine handlers and strict type annotations
    "Werkzeug>=3.1.9",  # Klein's URL rules, which crowd calls directly; fixes CVE-2026-102598
    "treq>=26.7.0",  # IndexableCookieJar
    "hyperlink>=21.0.0",  # treq's URL type
    "httptools>=0.9.0",  # rejects an empty transfer coding; before 0.8, truncated long targets
    "cbor2>=6.2.1",  # can restrict nesting depth, indefinite lengths and map key types
    "google-crc32c>=1.6.0",  # CRC-32C in C
    "msgspec>=0.21.0",  # frozen structs; its errors derive from ValueError
    "joserfc>=1.8.0",  # verifies JWTs; older versions are untested
    "prometheus-client>=0.21.0",
    "zope.interface>=8.0",  # the version that Twisted requires
    "argcomplete>=3.6",  # imported only for shell completion
]

# Optional dependencies, imported only if the configuration needs them.
SCHEMA = [
    # For route.content.schema, which needs `retriever` and linear-time patterns. Before 1.0, any
    # minor release may change the API that crowd/config/json_schema.py uses, so only the tested
    # one is allowed.
    "jsonschema-rs==0.61.*",
]
AMQP = ["pika>=1.5.2,<2"]  # crowd overrides methods that 2.0 may change
AWS = ["botocore>=1.45"]  # for SQS without an access key; older versions are untested
KAFKA = ["confluent-kafka>=2.13"]  # Producer.close()
POSTGRESQL = ["asyncpg>=0.32"]  # older versions are untested

TEST = [
    "h11>=0.16",  # reference parser for differential tests; fixes CVE-2025-43859
    *SCHEMA,
    *KAFKA,
    *AMQP,
    *AWS,
    *POSTGRESQL,
    "hypothesis>=6.100",
    "Flask>=3.1.3",  # a typical API to run behind crowd; fixes CVE-2026-27205
    "fastapi>=0.121",  # a typical asynchronous API
    "uvicorn>=0.34",
    "wsproto>=1.2",  # WebSockets for uvicorn, and an independent implementation of their framing
    "gunicorn>=23",  # serves Django in tests/bench/deployment.py
    "Django>=6.1",  # used by a how-to guide
    "cloudevents>=2.2",  # parses the events that crowd delivers
    "Authlib>=1.10",  # an independent OAuth 2.0 server
    "standardwebhooks>=1.0.0",  # reference implementation of the signatures
    "requests>=2.33",  # common HTTP clients of producers; fixes CVE-2026-25645
    "httpx>=0.27",
    "aiohttp>=3.14.4",  # fixes PYSEC-2026-4371
    "setuptools>=83",  # builds the package in tests; fixes CVE-2026-59890
    "pytest>=9.0.3",  # fixes CVE-2025-71176
    "pytest-xdist>=3.8",  # runs test files in parallel without reordering them
    "mypy>=1.13",
    "ruff>=0.8",
]

DOCS = [  # for docs/build; older versions are untested
    "sphinx>=9.0.4",
    "myst-parser>=5.2.1",  # Markdown support
    "furo>=2025.12.19",  # theme
]

setup(
    name="crowd-door",  # `crowd` on the package index is another project
    version=VERSION,
    description="A replicated, durable HTTP ingestion proxy with at-least-once delivery.",
    long_description=(HERE / "README.md").read_text("utf-8")
    if (HERE / "README.md").exists()
    else "",
    long_description_content_type="text/markdown",
    author="crowd contributors",
    license="MIT",
    python_requires=">=3.15",
    install_requires=REQUIRES,
    extras_require={
        "schema": SCHEMA,
        "kafka": KAFKA,
        "amqp": AMQP,
        "aws": AWS,
        "postgresql": POSTGRESQL,
        "test": TEST,
        "dev": TEST,
        "docs": DOCS,
    },
    # With an explicit root mapping, an editable install adds the checkout to sys.path. Twisted
    # needs that to find the plugin in twisted/plugins/.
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
        "Programming Language :: Python :: 3.15",
        "Topic :: Internet :: WWW/HTTP",
    ],
)
