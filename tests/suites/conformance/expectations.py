"""Reads expected.toml, and judges a test's result by it."""

import tomllib
from typing import NamedTuple, Self

STORES = ["kuorum", "etcd"]


class Entry(NamedTuple):
    suite: str
    # A test, or a subtest as `Test/subtest`. It includes the subtests below it.
    name: str
    stores: list[str]
    reason: str

    @property
    def test(self) -> str:
        return self.name.split("/")[0]

    def covers(self, name: str) -> bool:
        return f"{name}/".startswith(f"{self.name}/")


class Expectations(NamedTuple):
    fails: list[Entry]
    omitted: list[Entry]
    alone: list[Entry]

    @classmethod
    def parse(cls, text: str) -> Self:
        tables = tomllib.loads(text)
        lists = {kind: entries_of(tables.pop(kind, [])) for kind in cls._fields}
        if tables:
            raise ValueError(f"expected.toml has unknown tables: {', '.join(tables)}")
        return cls(**lists)

    def of(self, store: str, suite: str, test: str) -> Self:
        """The entries that concern one test and its subtests."""
        key = (suite, test)
        return type(self)(*([entry for entry in kind if (entry.suite, entry.test) == key and store in entry.stores] for kind in self))

    def surprises(self, failures: list[str]) -> list[str]:
        """Lists what differs from the expectations of one test. A failure that has gone is listed too, so the file stays true."""
        found = [f"{name} failed" for name in failures if not any(entry.covers(name) for entry in self.fails)]
        for entry in self.fails:
            if not any(entry.covers(name) for name in failures):
                found.append(f"{entry.name} did not fail: remove it from expected.toml")
        return found


def entries_of(tables: list[dict[str, str | list[str]]]) -> list[Entry]:
    entries = []
    for table in tables:
        stores = list(table.get("stores", STORES))
        if not table.get("reason") or not set(stores) <= set(STORES):
            raise ValueError(f"expected.toml: the entry for {table['tests']} needs a reason, and stores out of {STORES}")
        entries += [Entry(str(table["suite"]), name, stores, str(table["reason"])) for name in table["tests"]]
    return entries
