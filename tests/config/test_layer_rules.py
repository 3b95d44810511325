"""Layer rule files: which one is read, its precedence, and the errors for invalid ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.config.layer_rules import BUILT_IN, layers_path, load_rules, user_rules
from kvtop.config.settings import UsageError
from kvtop.profile.layers import parse_rules

RULE = "[[rule]]\nlayer = 'payments'\nsymbol = '^pay'\n"


def home(tmp_path: Path, text: str | None) -> dict[str, str]:
    """Return an environment whose config directory contains this rules file."""
    environ = {"XDG_CONFIG_HOME": str(tmp_path / "config")}
    if text is not None:
        path = layers_path(environ)
        path.parent.mkdir(parents=True)
        path.write_text(text)
    return environ


def test_without_a_file_only_built_in_rules_apply(tmp_path: Path) -> None:
    environ = home(tmp_path, None)
    assert user_rules(None, environ) == ()
    assert load_rules(None, environ) == parse_rules(BUILT_IN.read_text())


def test_user_rules_precede_the_built_in_rules(tmp_path: Path) -> None:
    environ = home(tmp_path, RULE)
    assert layers_path(environ) == tmp_path / "config" / "kvtop" / "layers.toml"
    assert load_rules(None, environ)[0].layer == "payments"
    assert len(load_rules(None, environ)) == 1 + len(parse_rules(BUILT_IN.read_text()))


def test_the_option_replaces_the_default_file(tmp_path: Path) -> None:
    environ = home(tmp_path, RULE)
    explicit = tmp_path / "mine.toml"
    explicit.write_text(RULE.replace("payments", "shop"))
    assert [rule.layer for rule in user_rules(explicit, environ)] == ["shop"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"[[rule]]\nlayer='x'\n\n[[rule]]\nlayer='x'\nsymbol='('", "rule 1 (line 1): needs a"),
        (b"[[rule]]\nlayer='x'\nsymbol='['", "rule 1 (line 1): symbol '[' is not a valid regex"),
        (b"\xff", "is not UTF-8"),
        (b"#" * ((1 << 20) + 1), "too large for a rules file"),
    ],
)
def test_an_invalid_file_is_reported_with_its_rule(
    content: bytes, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "bad.toml"
    path.write_bytes(content)
    assert main(["--once", "--layers", str(path)]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"kvtop: {path}") and message in error
    assert error.count("\n") == 1


def test_an_invalid_default_file_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in home(tmp_path, "[[rule]]\n").items():
        monkeypatch.setenv(name, value)
    assert main(["--once"]) == 2
    assert "layers.toml: rule 1 (line 1): needs a layer" in capsys.readouterr().err


def test_an_explicit_file_must_be_readable(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"--layers: cannot read .*none\.toml: No such file"):
        user_rules(tmp_path / "none.toml", {})
    with pytest.raises(UsageError, match="cannot read"):
        user_rules(tmp_path, {})
