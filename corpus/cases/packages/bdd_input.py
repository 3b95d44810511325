"""Write features and the test files with their steps."""

import sys
from pathlib import Path

for n in range(int(sys.argv[1])):
    feature, code = [f"Feature: basket {n}"], ["from pytest_bdd import given, scenario, then, when"]
    for i in range(10):
        feature += [
            f"  Scenario: case {i}",
            f"    Given {i} apples",
            f"    When I eat {i}",
            f"    Then {i} are gone",
        ]
        code += [
            f"@scenario('basket{n}.feature', 'case {i}')\ndef test_case{i}(): pass",
            f"@given('{i} apples')\ndef have{i}(): pass",
            f"@when('I eat {i}')\ndef eat{i}(): pass",
            f"@then('{i} are gone')\ndef gone{i}(): pass",
        ]
    Path(f"basket{n}.feature").write_text("\n".join(feature) + "\n")
    Path(f"test_basket{n}.py").write_text("\n".join(code) + "\n")
