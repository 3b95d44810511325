"""The token bucket behind kvtop's budgets."""

from __future__ import annotations

from kvtop.util.token_bucket import TokenBucket


def test_an_overdraft_is_repaid_at_the_rate() -> None:
    bucket = TokenBucket(rate=0.5, burst=1.0)

    bucket.charge(3.0, now=10.0)

    assert bucket.seconds_to_repay == 4.0
    assert (bucket.has_tokens(13.9), bucket.has_tokens(14.1)) == (False, True)


def test_no_more_than_the_burst_is_saved_up() -> None:
    bucket = TokenBucket(rate=0.5, burst=1.0)
    bucket.charge(0.0, now=0.0)

    bucket.charge(1.0, now=1000.0)

    assert not bucket.has_tokens(1000.0)


def test_debt_beyond_the_limit_is_forgiven() -> None:
    bucket = TokenBucket(rate=0.5, burst=1.0, max_debt=1.0)

    bucket.charge(1000.0, now=0.0)

    assert bucket.seconds_to_repay == 2.0
