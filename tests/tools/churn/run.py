"""What all threads of a run share: the seed, the counts of the summary, and the first failure."""

import collections
import math
import random
import threading
import time
import traceback
from collections.abc import Callable, Sequence

MIB = 1 << 20
# Only a hang takes this long, even with a large store on a busy machine.
HANG_SECONDS = 480
POLL_SECONDS = 0.1


class Violation(Exception):
    """Kuorum has done something that the model does not allow."""


class Aborted(Exception):
    """Ends a thread because another thread has failed."""


class Run:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.counts: collections.Counter[str] = collections.Counter()
        self.warnings: collections.Counter[str] = collections.Counter()
        self.failure: str | None = None
        # Tells the background clients to finish their current request and end.
        self.stopping = threading.Event()
        # Errors about disk space are expected for whatever begins before this monotonic time.
        self.full_disk_until = -math.inf
        self._failed = threading.Event()
        self._started = time.monotonic()
        self._lock = threading.Lock()

    def generator(self, name: str) -> random.Random:
        """Each thread has its own generator, so that the scheduler does not change what it draws."""
        return random.Random(f"{self.seed}/{name}")

    def elapsed_seconds(self) -> float:
        return time.monotonic() - self._started

    def tell(self, message: str) -> None:
        with self._lock:
            print(f"{self.elapsed_seconds():7.1f} s  {message}", flush=True)

    def count(self, what: str, amount: int = 1) -> None:
        with self._lock:
            self.counts[what] += amount

    def fail(self, reason: str) -> None:
        """Keeps only the first failure, because the later ones are usually its consequences."""
        with self._lock:
            if self.failure is not None:
                return
            self.failure = reason
        self.tell(f"FAILED: {reason}")
        self._failed.set()
        self.stopping.set()

    def guard(self, work: Callable[[], object]) -> None:
        """Calls `work`, and turns its exception into the failure of the run."""
        try:
            work()
        except Aborted:
            pass
        except Violation as violation:
            self.fail(str(violation))
        except KeyboardInterrupt:
            self.fail("the run was interrupted")
        except Exception as error:
            self.fail(f"unexpected {error!r}\n{traceback.format_exc()}")

    def spawn(self, work: Callable[[], object]) -> threading.Thread:
        thread = threading.Thread(target=self.guard, args=(work,), daemon=True)
        thread.start()
        return thread

    def join(self, thread: threading.Thread) -> None:
        """Needs no limit, because every wait in a thread has its own."""
        while thread.is_alive():
            self.sleep(POLL_SECONDS)
        self.abort_if_failed()

    def abort_if_failed(self) -> None:
        if self._failed.is_set():
            raise Aborted

    def sleep(self, seconds: float) -> None:
        self._failed.wait(seconds)
        self.abort_if_failed()

    def wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Returns false if the time has run out."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                return False
            self.sleep(POLL_SECONDS)
        return True

    def require(self, what: str, condition: Callable[[], bool]) -> None:
        """Waits for something that must happen."""
        if not self.wait_until(condition, HANG_SECONDS):
            raise Violation(f"waited {HANG_SECONDS} s in vain until {what}")


def expect_equal(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise Violation(f"{what}: got {actual!r}, expected {expected!r}")


def expect_same_items(what: str, actual: Sequence[object], expected: Sequence[object]) -> None:
    """Reports only the first difference, because the lists may have thousands of items."""
    if actual == expected:
        return
    for position, (actual_item, expected_item) in enumerate(zip(actual, expected)):
        expect_equal(f"{what}, item {position}", actual_item, expected_item)
    common = min(len(actual), len(expected))
    expect_equal(f"{what}, item {common}", actual[common : common + 1], expected[common : common + 1])
