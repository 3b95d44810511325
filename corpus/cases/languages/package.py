"""A function of one line around a package. It has no self time."""

import sqlparse
from clocks import repeat, spent, timed

QUERY = (
    "select a, sum(b) from t join u on t.id = u.id where c in (1, 2, 3) group by a order by 2;" * 10
)


def tidy_queries():
    sqlparse.format(QUERY, reindent=True)


repeat(lambda: spent.update(timed(tidy_queries)))
