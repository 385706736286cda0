"""Groups the differences between what a proxy and Gantry have delivered."""

import collections
import dataclasses

import intended
from exchange import Case


@dataclasses.dataclass
class Difference:
    oracle: str
    case: Case
    aspect: str
    expected: object
    actual: object

    def __str__(self):
        return f"{self.case.name}: {self.aspect}: {self.oracle} {self.expected!r:.100}, gantry {self.actual!r:.100}"


class Comparison:
    def __init__(self, is_verbose):
        self.is_verbose = is_verbose
        self.counts = collections.defaultdict(collections.Counter)
        self.unexpected = collections.defaultdict(list)
        self.intended = collections.defaultdict(list)

    def add(self, oracle, suite, case, expected, actual):
        # Everything else follows from another status.
        aspects = sorted(expected.keys() | actual.keys()) if expected["status"] == actual["status"] else ["status"]
        outcomes = set()
        for aspect in aspects:
            if expected.get(aspect) != actual.get(aspect):
                difference = Difference(oracle, case, aspect, expected.get(aspect), actual.get(aspect))
                reason = intended.reason(difference)
                (self.intended[reason] if reason else self.unexpected[oracle, aspect]).append(difference)
                outcomes.add("intended" if reason else "unexpected")
        self.counts[oracle, suite].update(["cases", *outcomes])

    def report(self):
        """Prints the results, and returns the exit status."""
        for reason, differences in self.intended.items():
            print(f"intended ({len(differences)}): {reason}")
            for difference in differences if self.is_verbose else []:
                print(f"    {difference}")
        for differences in self.unexpected.values():
            for difference in differences if self.is_verbose else differences[:1]:
                print(f"UNEXPECTED ({len(differences)}): {difference}")
        print(f"\n{'':22}{'cases':>6}{'intended':>10}{'unexpected':>12}")
        for (oracle, suite), count in self.counts.items():
            print(f"{oracle:9}{suite:13}{count['cases']:6}{count['intended']:10}{count['unexpected']:12}")
        return int(bool(self.unexpected))
