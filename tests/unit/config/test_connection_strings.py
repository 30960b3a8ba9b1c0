"""Connection strings as providers' consoles show them: each works, or its error has the right URL."""

from __future__ import annotations

import json
import random
import re

import pytest

from crowd.config.loader import CheckedConfiguration, from_text
from crowd.model.command import ApplyConfig
from crowd.model.errors import ConfigurationError
from crowd.node.file_warnings import all_warnings
from crowd.replica.format_version import required_log_format

TABLE, QUEUE, TOPIC = 'postgresql.table = "a"', 'amqp.queue = "a"', 'kafka.topic = "a"'
KEY = 'auth = { user = "A", password = "env:B" }'
NEON = "ep-cool-1-pooler.eu-central-1.aws.neon.tech"
AZURE = "shop.postgres.database.azure.com"
RDS = "shop.c1.eu-central-1.rds.amazonaws.com"
CONFLUENT = "pkc-1.eu-central-1.aws.confluent.cloud:9092"
MSK = "b-1.a.c2.kafka.eu-central-1.amazonaws.com:{0},b-2.a.c2.kafka.eu-central-1.amazonaws.com:{0}"
SQS = "sqs://eu-central-1/123456789012/leads.fifo"
SQS_HTTPS = "https://sqs.eu-central-1.amazonaws.com/123456789012/leads.fifo"
CLOUD_SQL = "postgresql://IP-ADDRESS/DATABASE?sslmode=verify-ca"

PASTED = [
    (f"postgresql://owner:SECRET@{NEON}/neondb?sslmode=require&channel_binding=require", TABLE, f"postgresql://{NEON}/neondb?sslmode=verify-full"),
    (f"psql 'postgresql://owner:SECRET@{NEON}/neondb?sslmode=require'", TABLE, f"postgresql://{NEON}/neondb?sslmode=require"),
    ("postgresql://postgres.abc:[SECRET]@aws-0-eu.pooler.supabase.com:6543/postgres?pgbouncer=true", TABLE, "postgresql://aws-0-eu.pooler.supabase.com:6543/postgres?sslmode=require"),
    ("postgresql://postgres:[SECRET]@db.abc.supabase.co:5432/postgres", TABLE, "postgresql://db.abc.supabase.co:5432/postgres?sslmode=require"),
    ("postgresql://u:SECRET@localhost/shop", TABLE, "postgresql://localhost/shop"),
    (f"postgres://u1:SECRET@{RDS}:5432/d8", TABLE, f"postgresql://{RDS}:5432/d8?sslmode=require"),
    (f"DATABASE_URL=postgresql+psycopg://u1:SECRET@{RDS}/d8", TABLE, f"postgresql://{RDS}/d8?sslmode=require"),
    ("postgres://avnadmin:SECRET@pg-1.aivencloud.com:21699/defaultdb?sslmode=require", TABLE, "postgresql://pg-1.aivencloud.com:21699/defaultdb?sslmode=require"),
    (RDS, TABLE, f"postgresql://{RDS}/DATABASE?sslmode=verify-full"),
    ("shop-1:europe-west3:leads", TABLE, CLOUD_SQL),
    ("postgresql://u:SECRET@/shop?host=/cloudsql/shop-1:europe-west3:leads", TABLE, CLOUD_SQL),
    (f"jdbc:postgresql://{AZURE}:5432/shop?user=me@shop&password=SECRET&sslmode=require", TABLE, f"postgresql://{AZURE}:5432/shop?sslmode=require"),
    (f"jdbc:postgresql://{RDS}/shop?password=SECRET&ssl=true", TABLE, f"postgresql://{RDS}/shop?sslmode=verify-full"),
    (f"host={AZURE} port=5432 dbname=shop user=me password=SECRET sslmode=require", TABLE, f"postgresql://{AZURE}:5432/shop?sslmode=require"),
    ('psql "password=SECRET sslmode=verify-ca hostaddr=10.1.2.3 dbname=shop"', TABLE, "postgresql://10.1.2.3/shop?sslmode=verify-ca"),
    (f"Server={AZURE};Database=shop;Port=5432;User Id=me;Password=SECRET;Ssl Mode=VerifyFull;", TABLE, f"postgresql://{AZURE}:5432/shop?sslmode=verify-full"),
    ("amqps://abc:SECRET@cow.rmq2.cloudamqp.com/abc", QUEUE, "amqps://cow.rmq2.cloudamqp.com/abc"),
    ("b-1.mq.eu-central-1.on.aws:5671", QUEUE, "amqps://b-1.mq.eu-central-1.on.aws:5671"),
    ("failover:(amqp+ssl://b-1.mq.eu-central-1.amazonaws.com:5671)", QUEUE, "amqps://HOST:5671"),
    (CONFLUENT, TOPIC, f"kafka+ssl://{CONFLUENT}"),
    (f"SASL_SSL://{CONFLUENT}", TOPIC, f"kafka+ssl://{CONFLUENT}"),
    (f"bootstrap.servers={CONFLUENT}", TOPIC, f"kafka+ssl://{CONFLUENT}"),
    ("kafka-1.aivencloud.com:21701", TOPIC, "kafka+ssl://kafka-1.aivencloud.com:21701"),
    ("kafka+ssl://k1:9096,kafka+ssl://k2:9096", TOPIC, "kafka+ssl://k1:9096,k2:9096"),
    (MSK.format(9096), TOPIC, f"kafka+ssl://{MSK.format(9096)}"),
    (MSK.format(9098), TOPIC, f"kafka+ssl://{MSK.format(9096)}"),
    (MSK.format(9198), TOPIC, f"kafka+ssl://{MSK.format(9196)}"),
    (MSK.format(20098), TOPIC, f"kafka+ssl://{MSK.format(20096)}"),
    (MSK.format(9092), TOPIC, f"kafka://{MSK.format(9092)}"),
    ("Endpoint=sb://shop.servicebus.windows.net/;SharedAccessKeyName=a;SharedAccessKey=SECRET=", TOPIC, "kafka+ssl://shop.servicebus.windows.net:9093"),
    ("arn:aws:sqs:eu-central-1:123456789012:leads.fifo", "", SQS),
    (SQS_HTTPS.replace("https", "sqs"), "", SQS),
]  # fmt: skip


def load(url, more=""):
    return from_text(f'[[consumer]]\nname = "a"\nurl = {json.dumps(url)}\n{more}', "file")


def problems(url, more=""):
    try:
        load(url, more)
    except ConfigurationError as error:
        return error.problems
    return ()


@pytest.mark.parametrize(("pasted", "more", "url"), PASTED)
def test_error_shows_a_url_that_works_and_no_password(pasted, more, url):
    (problem,) = problems(pasted, more)
    assert f'expected a URL such as "{url}"' in problem
    assert "SECRET" not in problem
    authority = '\ntls.authority = "/ca.pem"' if "verify-ca" in url else ""
    assert load(url, more + authority).consumers[0].url == url


@pytest.mark.parametrize("port", [9096, 9098])
def test_advice_for_amazon_msk_names_its_scram_mechanism(port):
    (problem,) = problems(MSK.format(port), TOPIC)
    assert 'kafka.mechanism = "SCRAM-SHA-512"' in problem


def test_invalid_url_is_not_suggested():
    (problem,) = problems("amqp://rabbit:0", QUEUE)
    assert 'such as "amqp://rabbit.internal:5672"' in problem


def test_no_part_of_a_password_with_delimiters_is_shown():
    rng = random.Random(38)
    templates = [(pasted, more) for pasted, more, _ in PASTED if "SECRET" in pasted]
    for _ in range(1_500):
        pasted, more = rng.choice(templates)
        parts = ("zq", "Zq", "7373", "://", *"@:/?#&=;, '\"%[]\\")
        password = "".join(rng.choices(parts, k=rng.randint(1, 7)))
        found = problems(pasted.replace("SECRET", password), more)
        assert found
        assert not re.search("(?i)zq|7373", str(found)), (pasted, password)


@pytest.mark.parametrize(
    ("url", "more", "version"),
    [
        (f"postgres://{RDS}:5432/shop", TABLE, 2),
        (f"postgres://{RDS}/shop?sslmode=require", TABLE, 3),
        ("amqps://b-1.mq.eu-central-1.amazonaws.com:5671", QUEUE, 2),
        ("kafka+ssl://a:9093", f'{TOPIC}\nauth = {{ user = "$ConnectionString", password = "env:A" }}', 2),
        (SQS, KEY, 2),
        (SQS, "", 3),
    ],
)  # fmt: skip
def test_only_what_older_members_cannot_run_requires_log_format_3(url, more, version):
    (consumer,) = load(url, more).consumers
    assert consumer.url == url.replace("postgres:", "postgresql:")
    assert required_log_format(ApplyConfig("a", bytes(32), (), (consumer,), None))[0] == version


@pytest.mark.parametrize(
    ("mode", "more", "expected"),
    [
        ("verify-ca", "", "tls.ca_file: found nothing; expected the server's CA"),
        ("require", "postgresql.tls = true", "no value, because url has sslmode=require"),
        ("disable", 'tls.authority = "/ca.pem"', "no value, because url has sslmode=disable"),
    ],
)
def test_sslmode_must_agree_with_the_tls_keys(mode, more, expected):
    (problem,) = problems(f"postgresql://db/shop?sslmode={mode}", f"{TABLE}\n{more}")
    assert expected in problem


def test_https_url_of_an_sqs_queue_is_reported():
    def warnings(*arguments):
        return " ".join(all_warnings(CheckedConfiguration(load(*arguments), (), ())))

    assert f'which rejects them: set url = "{SQS}"' in warnings(SQS_HTTPS, KEY)
    (problem,) = problems(SQS_HTTPS, 'sqs.session_token = "env:A"')
    assert f'set url = "{SQS}"' in problem
    assert "SQS" not in warnings(SQS, KEY) + warnings("https://sqs.example/123456789012/leads")
