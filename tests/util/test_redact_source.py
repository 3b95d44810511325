"""Secrets in source code are hidden in any language, and ordinary code stays as it is."""

from __future__ import annotations

import pytest

from kvtop.model.state.source_text import SourceText
from kvtop.util.redact_source import source_line


def shown(code: str) -> str:
    source = SourceText(code)
    return "\n".join(source.line(number) or "" for number in range(1, code.count("\n") + 2))


@pytest.mark.parametrize(
    "template",
    [
        'api_key = "@"',
        'pbkdf2_hmac("sha256", password=b"@", salt=b"s")',
        'static const char db_password[] = "@";',
        '#define API_TOKEN "@"',
        'const SECRET: &\'static str = "@";',
        'let token = r#"@"#;',
        'auto secret = R"(@)";',
        "apiToken := `@`",
        'key := []byte("@")',
        'source.setPassword("@");',
        "$config = ['password' => '@'];",
        '{"user": "anna", "password": "@"}',
        'os.environ.get("DB_PASSWORD", "@")',
        'smtp.login(user, "@")',
        'if password == "@":',
        'API_KEY = (\n    "@"\n)',
        'String password =\n    "@";',
        'PRIVATE_KEY = """\n@\n"""',
        "$secret = <<<EOT\n  @\n  EOT;",
        "const token = `\n@\n`;",
    ],
)
def test_literal_is_hidden_if_its_statement_names_a_secret(template: str) -> None:
    assert shown(template.replace("@", "open sesame")) == template.replace("@", "***")


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ('check(user, "@")', "hunter2"),
        ('check(user, "@")', "Xk9#mQ2$vL"),
        ('x = "@"', "q7Xf2LmN9pRt4VbK8sWd3HyZ"),
        ('url = "postgres://app:@' + '\0db/shop"', "wonderland"),
        ('dsn = "host=db password=@ dbname=shop"', "wonderland"),
        ("run(\"select 1 from users where name = '@'\")", "anna"),
        ("work()  # the password is @", "hunter2"),
        ("password: @", "hunter2"),
        ("@", "MIIEvQq7Xf2LmN9pRt4VbK8sWd3HyZBgkqhkiG9w0"),
    ],
)
def test_secret_without_a_name_is_hidden(template: str, secret: str) -> None:
    code, expected = (template.replace("@", text).replace("\0", "@") for text in (secret, "***"))

    assert shown(code) == expected


@pytest.mark.parametrize(
    "code",
    [
        'digest = hashlib.new("sha256", data.encode("utf-8"))',
        'password = request.form["password"]',
        'token = os.environ.get("API_TOKEN")',
        'rows = db.execute("SELECT id FROM orders WHERE user_id = %s LIMIT 10", [user])',
        'match = re.match(r"^(\\w+\\s?)*$", line)',
        'printf("%08x took %.2f ms\\n", id, ms);',
        "fn first<'a>(text: &'a str) -> &'a str {",
        'rows.sort(key=itemgetter("created_at"))',
        'requests.get("https://api.example.com/v2/users?page=2")',
        'sqlite3.connect("127.0.0.1", timeout=5)',
        "mask = 1<<SHIFT; token = next_token(lexer)",
    ],
)
def test_ordinary_code_is_unchanged(code: str) -> None:
    assert shown(code) == source_line(code) == code


@pytest.mark.parametrize("template", ["PASSCODE = {}", "if password == {}:", "secret := {}"])
def test_a_number_is_hidden_if_its_name_is_that_of_a_secret(template: str) -> None:
    assert shown(template.format(80808080)) == template.format("***")
    assert shown(template.format(4096)) == template.format(4096)
