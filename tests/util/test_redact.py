"""Secrets are hidden, ordinary arguments stay readable, and no input takes long."""

from __future__ import annotations

import shlex
import string
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.cli.global_options import apply_global_options
from kvtop.config.settings import Config
from kvtop.util import redact

SECRET = "s3cr3tValue"
COMMANDS = [
    "app --password={}",
    "app --password {} --port 5432",
    "app -password {}",
    "app --db-passwd {}",
    "pkcs11-tool --login --pin={}",
    "npm publish --otp {}",
    "app --token {}",
    "app --client-secret={}",
    "app --apiKey={}",
    "app --api-key {}",
    "app --key {}",
    "app --password1={}",
    "env API_KEY={} app",
    "env PGPASSWORD={} psql",
    "env MYSQL_PWD={} mysql",
    "env AWS_SECRET_ACCESS_KEY={} app",
    "env SECRET_KEY_BASE={} rails",
    "docker run --env=DB_PASS={} image",
    "docker login -u anna -p {}",
    "java -Dfoo.password={} -jar app.jar",
    "java -Djavax.net.ssl.keyStorePassword={} Main",
    "keytool -storepass {}",
    "openssl rsa -passin {}",
    "mysql -uroot -p{} shop",
    "sudo /usr/bin/mariadb-dump -p{}",
    "kvtop --once -- mysqldump -p{}",
    "redis-cli -p 6379 -a {} ping",
    "redis-cli config set requirepass {}",
    "redis-cli AUTH {}",
    "redis-server --requirepass {} --port 6379",
    "redis-server --masterauth {}",
    "mongosh -u anna -p {}",
    "sshpass -p {} ssh -p 22 host",
    "curl -u anna:{} https://host/",
    "curl -su anna:{} https://host/",
    "curl -uanna:{} https://host/",
    "etcdctl --user=root:{} get a",
    "app postgres://app:{}@db/shop",
    "app --url=redis://:{}@cache:6379/0",
    "app amqp://a:{0}@one,amqp://b:{0}@two",
    "git clone https://{}@host/repo",
    "app https://host/path?page=2&access_token={}&x=1",
    "app https://host/?X-Amz-Signature={}",
    "app jdbc:postgresql://db/shop?user=app&password={}",
    "app jdbc:sqlserver://db;user=app;password={};encrypt=true",
    "app app:{}@tcp(db:3306)/shop",
]
ORDINARY = [
    "psql -h db -p 5432 -U anna shop",
    "psql --password -h db",
    "psql --no-password shop",
    "mysql -p shop -P 3306",
    "cargo test -p shop",
    "app -p 127.0.0.1:8000 -p run/app.pid -p -v",
    "mysql --password --host=db",
    "ssh -p2222 anna@host",
    "redis-cli -p 6379 get key",
    "kvtop -a --keys 100 --port 8000",
    "app --hosts one:22,anna@two:22",
    "app --token-file /run/token --password-file=/run/pw --token-ttl 60",
    "app --max-tokens 100 --tokenizer bert --bypass cache --passes 3",
    "app --key server.key --key=/etc/tls/private sort --key=2",
    "app --auth=false --use-token main.py",
    "env PWD=/home/anna KEYBOARD=us app",
    "docker run -u 1000:1000 -p 80:80 image:1.2@sha256:abcdef",
    "app postgres://app@db:5432/shop http://auth:8080/a@b?page=2 http://[::1]:80/@x",
    "git clone git@host:anna/repo.git",
    "find . -print -path x",
    "python3 -u app.py --update set",
    "postgres: 15/main: anna shop 10.0.0.2(5) SELECT",
    "sshd: anna@pts/0",
    "redis-server *:6379",
    "DELETE /users/5",
    "/usr/lib/jvm/java-17-openjdk-amd64/bin/java -XX:+UseG1GC -Xmx512m Http2Server",
    "gcc -O2 -march=x86-64-v3 -I/usr/include/x86_64-linux-gnu AbstractSingletonProxyFactory.c",
    "go test -run TestParseHTTP2Frames -bench BenchmarkSha256 ./...",
    "curl https://api.example.com/v2/users/12345/orders?sort=created_at&since=2024-01-01T10:00:00Z",
    "curl https://example.com/password/reset/confirm",
    "pg_archivecleanup 00000001000000A2000000F3 target/release/deps/shop-8e9e05c52164694d",
]


def on_screen(argv: list[str]) -> str:
    return " ".join(redact.arguments(argv))


@pytest.mark.parametrize("template", COMMANDS)
def test_secret_argument_is_hidden_and_the_rest_is_kept(template: str) -> None:
    argv = template.format(SECRET).split()

    shown = on_screen(argv)

    assert shown == template.format("***")


def test_an_ordinary_word_after_p_may_be_the_password_of_an_unknown_program() -> None:
    assert on_screen(["sync-shop", "-p", "sunshine", "all"]) == "sync-shop -p *** all"


@pytest.mark.parametrize("template", COMMANDS)
def test_secret_in_a_process_title_or_script_is_hidden(template: str) -> None:
    assert SECRET not in on_screen([template.format(SECRET)])


@pytest.mark.parametrize("command", ORDINARY)
def test_ordinary_arguments_are_unchanged(command: str) -> None:
    assert redact.arguments(command.split()) == command.split()


@pytest.mark.parametrize("command", ORDINARY)
def test_ordinary_text_is_unchanged(command: str) -> None:
    assert redact.text(command) == command


@pytest.mark.parametrize(
    "template",
    [
        "Authorization: Bearer {}",
        "Authorization: Basic {}",
        "authorization=Basic {}",
        "curl -H 'Authorization: token {}' host",
        "X-Api-Key: {}",
        "Cookie: theme=dark; sid={}",
        "sent Bearer {} to host",
        "host=db password={} dbname=shop",
        "host=db password = 'a \\' {}' dbname=shop",
        "Server=db;Pwd=a {};Uid=app",
        "Server=db;PWD={{a;{}}};Uid=app",
        '{{"user": "anna", "password": "a {}"}}',
        '{{"user":"anna","password":"{}"}}',
        '{{\\"password\\":\\"a {}\\"}}',
        "['app', '--password', 'a {}']",
        "config[password]={}",
        "sh -c \"mysql -p'a {}'\"",
        "app '--password=a {}'",
        "app --password=a\\ {}",
        'curl -u "anna:a {}" host',
        "app --password -{}",
        "postgres://app:a/b@c#{}@db/shop",
        "postgres://app:12345@{}@db/shop",
        "https://{}:x-oauth-basic@host/",
        "jdbc:oracle:thin:scott/{}@db:1521/shop",
        "AUTH anna {}",
        "curl -u {}: https://host/",
        "using ghp_0123456789abcdef{}",
        "SELECT * FROM users WHERE name = '{}'",
        "select pg_sleep(9), '{}'",
        "slow query: update users set name = '{}'",
        "psql -c \"ALTER USER anna PASSWORD '{}'\"",
        'create user anna identified by "{}"',
    ],
)
def test_secret_in_free_text_is_hidden(template: str) -> None:
    assert SECRET not in redact.text(template.format(SECRET))


passwords = st.text(string.printable + "äß€", max_size=12).map(lambda noise: f"x{noise}{SECRET}")
SEPARATE = [["app", "--password", "{}"], ["app", "--token={}"], ["mysql", "-p{}"]]
SEPARATE += [["redis-cli", "-a", "{}"], ["env", "API_KEY={}"], ["curl", "-u", "anna:{}"]]


@given(st.sampled_from(SEPARATE), passwords)
def test_whole_argument_is_hidden_whatever_it_contains(argv: list[str], password: str) -> None:
    shown = redact.arguments([*(word.format(password) for word in argv), "next"])

    assert shown == [*(word.format("***") for word in argv), "next"]


@given(st.sampled_from(SEPARATE), passwords)
def test_shell_quoted_secret_is_hidden(argv: list[str], password: str) -> None:
    script = shlex.join(word.format(password) for word in argv)

    assert SECRET not in redact.text(script)


@pytest.mark.parametrize("template", [*COMMANDS[:3], "app postgres://app:{}@db", "select '{}'"])
def test_no_part_of_a_secret_survives_a_cut(template: str) -> None:
    raw = template.format("QZJX" * 3)

    shown = "".join(redact.text(raw, limit) for limit in range(1, len(raw)))

    assert set(shown).isdisjoint("QZJX")


def test_secret_of_a_command_line_is_hidden_where_the_program_echoes_it() -> None:
    known = redact.secret_values(["app", "--password", SECRET, "redis://:other-one@cache"])

    assert redact.text(f"got {SECRET} and other-one", known_secrets=known) == "got *** and ***"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("select * from t1 where a = 'x' and b = 42", "select * from t1 where a = ? and b = ?"),
        ("select 'it''s', '', n", "select ?, ?, n"),
        ("select E'a\\'b', e'\\\\', n", "select ?, ?, n"),
        ("select U&'d\\0061t', X'1F', B'01', date'2026-01-01'", "select ?, ?, ?, date?"),
        ("select $$a'b$$, $x$ $$ $x$, $1, a$b$c", "select ?, ?, $1, a$b$c"),
        ("select 1.5e-3, .5, 0x1F, 1_000, -7", "select ?, ?, ?, ?, -?"),
        ('select "it\'s 1", \'x\' from "a""b"', 'select "it\'s 1", ? from "a""b"'),
        ("select a -- it's x\nfrom t", "select a  \nfrom t"),
        ("select /* a /* b */ it's */ n", "select   n"),
        ("select '--', '/*', n", "select ?, ?, n"),
        ("select 'a\\', 'x'", "select ?"),
        ("select 'a\\\\', n", "select ?, n"),
    ],
)
def test_sql_literals_and_comments_are_replaced(query: str, expected: str) -> None:
    assert redact.sql(query) == expected


contents = st.text("QZ'\"\\$-/* \n", max_size=10)
literals = st.one_of(
    contents.map(lambda text: "'" + text.replace("'", "''") + "'"),
    contents.map(lambda text: "E'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"),
    contents.map(lambda text: "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"),
    contents.map(lambda text: f"$tag${text}$tag$"),
    contents.map(lambda text: "--" + text.replace("\n", "") + "\n"),
    contents.map(lambda text: "/* " + text.replace("*", "") + " */"),
    st.integers().map(str),
)


@given(st.lists(literals, max_size=5), st.integers(0, 100))
def test_no_literal_survives_wherever_a_query_is_cut(values: list[str], length: int) -> None:
    query = "select " + " , ".join(values)

    assert set(redact.sql(query[:length])).isdisjoint("QZ" + string.digits)


PIECES = [
    *("password", "key", "--token", "-p", "-u", "mysql", "Bearer ", "cookie", "eyJ", "a", "A", "1"),
    *("=", ":", "://", "@", "?", ";", " ", "\n", "'", '"', "\\", "{", "$", "/*", "-", "."),
    *("select ", "update ", "insert "),
]


@given(st.lists(st.lists(st.sampled_from(PIECES) | st.text(max_size=2)).map("".join), max_size=5))
def test_any_arguments_are_accepted(argv: list[str]) -> None:
    assert len(redact.arguments(argv)) == len(argv)
    assert all(redact.secret_values(argv))


OPENERS = ["token='", '"token":"', "a://a:", "a:a@", "--token {", "$a$ $b", "select a", "key=a "]
"""Beginnings of a secret that make a naive pattern search to the end of the text, each time."""
REPEAT_EACH = """
import sys
from kvtop.util import redact
for piece in sys.argv[1:]:
    hostile = piece * (300_000 // len(piece))
    redact.text(hostile, len(hostile))
    redact.sql(hostile)
"""


@pytest.mark.slow
@pytest.mark.live
def test_hostile_input_does_not_hang() -> None:
    """Quadratic work on these takes many minutes. A child process is easy to end then."""
    subprocess.run(
        [sys.executable, "-P", "-c", REPEAT_EACH, *PIECES, *OPENERS], check=True, timeout=110
    )


def test_secret_of_the_command_is_hidden_as_a_bare_argument_of_its_child() -> None:
    apply_global_options(Config(command=("deploy.sh", "--token", SECRET)))

    assert on_screen(["upload", SECRET, "site"]) == "upload *** site"


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("app 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b 80", "app *** 80"),
        ("app --id=3f2b8c1e-9d4a-4b7e-8a61-5c0d2e7f9b13", "app --id=***"),
        ("app -k wJq7rXUtnF3MI/K7MDzNG+bPxRf9CYq2Lm8vKp4Z", "app -k ***"),
        ("app Xk9#mQ2$vL", "app ***"),
        ("app https://host/services/T024BE7LD/q7Xf2LmN9pRt4VbK8s", "app https://host/services/***"),
        ("app https://host/bot77:AAHk3x9xQpLm2VbN8sWd/send", "app https://host/bot77:***/send"),
        ("app https://host/reset/purple-monkey-dish?a=1", "app https://host/reset/***?a=1"),
        ("app https://host/back?code=wonderland77&a=1", "app https://host/back?code=***&a=1"),
    ],
)
def test_token_without_a_name_is_hidden(command: str, shown: str) -> None:
    assert on_screen(command.split()) == shown


@pytest.mark.parametrize("template", COMMANDS)
def test_redacting_again_changes_nothing(template: str) -> None:
    shown = template.format("***")

    assert redact.data(shown) == shown


def test_secrets_of_the_environment_are_hidden_and_its_settings_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DB_PASSWORD", "wonderland7")
    monkeypatch.setenv("CACHE_URL", "redis://:looking-glass@cache")
    monkeypatch.setenv("POSTGRES_PASSWORD", "postgres")
    monkeypatch.setenv("PASSWORD_HASHER", "argon2")

    apply_global_options(Config())

    command = ["postgres", "db,wonderland7", "looking-glass", "postgres", "argon2", "postgres.conf"]
    assert on_screen(command) == "postgres db,*** *** *** argon2 postgres.conf"


def test_switch_turns_everything_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redact, "_enabled", True)  # restored after the test
    argv = ["app", f"--password={SECRET}"]

    redact.set_enabled(False)

    assert redact.arguments(argv) == argv
    assert redact.text(argv[1], known_secrets=[SECRET]) == argv[1]
    assert redact.sql("select 1") == "select 1"


@pytest.mark.parametrize(
    "template",
    [
        "SET app.jwt = {}",
        "set local app.api_key to {}",
        'ALTER USER anna PASSWORD "{}"',
        'CREATE USER anna IDENTIFIED BY "{}"',
        'SELECT * FROM users WHERE "password"="{}"',
    ],
)
def test_a_secret_in_sql_is_hidden_without_single_quotes(template: str) -> None:
    assert redact.sql(template.format("wonderland")) == template.replace('"{}"', "{}").format("?")


@pytest.mark.parametrize(
    "query",
    [
        "SET search_path = shop",
        'SELECT "password" FROM "users" WHERE "name" = "login"',
        'SELECT * FROM a JOIN b ON "a"."token" = "b"."token"',
    ],
)
def test_names_in_sql_are_kept(query: str) -> None:
    assert redact.sql(query) == query


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("redis://:hunter", "redis://:***"),
        ("amqp://bo:s3cr3", "amqp://bo:***"),
        ("http://db:8123", "http://db:8123"),
        ("http://db:PORT", "http://db:PORT"),
    ],
)
def test_a_url_that_was_truncated_in_its_password_loses_it(name: str, shown: str) -> None:
    assert redact.text(name) == shown
