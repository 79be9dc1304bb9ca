"""Shares three kinds of hash table between processes, and a map between threads."""

from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

from ciphermq import Guarded
from ciphermq.errors import TableInUse
from ciphermq.tables import LAYOUTS, create_table, open_table, read_table


def visit(path: Path) -> None:
    """Read a table that another process has open for writing, and try to write to it too."""
    with read_table(path) as reader:
        square = int.from_bytes(reader.get((12).to_bytes(4)))
        print(f"  another process reads {len(reader)} records, and 12 -> {square}", flush=True)
    try:
        open_table(path)
    except TableInUse:
        print("  the writer's lock refuses a second writer", flush=True)


def share_between_processes(directory: Path) -> None:
    with ProcessPoolExecutor(1, get_context("spawn")) as other_process:
        for layout in LAYOUTS:
            path = directory / layout
            with create_table(path, layout, slots=1000, key_size=4, value_size=4) as table:
                for number in range(800):
                    table.put(number.to_bytes(4), (number**2).to_bytes(4))
                for odd in range(1, 800, 2):
                    table.delete(odd.to_bytes(4))
                print(f"{layout}: {len(table)} squares of even numbers", flush=True)
                other_process.submit(visit, path).result()


def share_between_threads() -> None:
    totals = Guarded({"alice": 0, "bob": 0})

    def pay(name: str) -> None:
        with totals.lock() as view:  # the only way to reach the map
            view[name] += 1

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(pay, ["alice", "bob"] * 500))
    with totals.lock() as view:
        print(f"Guarded: four threads have counted {sum(view.values())} payments")
    try:
        view["alice"]
    except RuntimeError as error:
        print(f"  {error}")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        share_between_processes(Path(temporary))
    share_between_threads()
