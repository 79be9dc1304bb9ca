"""A map shared by threads, which can't be used without its lock.

A lock beside its data does not protect against code that forgets it. Here the map is private, and
`lock` gives a view of it for as long as the lock is held::

    totals = Guarded({"signed": 0})
    with totals.lock() as view:
        view["signed"] += 1
        high = sum(number for number in view.values() if number > 100)

Once the block has ended, the view and its iterators raise an error; in other threads they always
do. Nothing can stop a mutable *value* from being used after the block, so values are immutable
here.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Generic, Self, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class Guarded(Generic[K, V]):
    """A map that threads share, and that can be used only under its lock.

    Keep its values immutable: a value that is carried out of a block is not protected.

    Args:
        content: The initial items, which are copied.
    """

    __slots__ = ("__holder", "__lock", "__map")

    def __init__(self, content: Mapping[K, V] | None = None) -> None:
        self.__map: dict[K, V] = dict(content or {})
        self.__lock = threading.Lock()
        self.__holder: int | None = None

    @contextmanager
    def lock(self) -> Iterator[View[K, V]]:
        """Wait for the lock, and hold it for a `with` block.

        Yields:
            A mutable mapping. It and its iterators raise `RuntimeError` after the block, and in
            other threads.

        Raises:
            RuntimeError: This thread holds the lock already, and would deadlock.
        """
        me = threading.get_ident()
        if self.__holder == me:
            raise RuntimeError("this thread holds the lock already")
        with self.__lock:
            self.__holder = me
            view = View(self.__map, me)
            try:
                yield view
            finally:
                view.release()
                self.__holder = None

    def kept_at_forks(self) -> Self:
        """Take the lock during each fork, so that the child never inherits another thread's lock.

        This can't be undone, so use it only for maps that live as long as the process.

        Returns:
            This map.
        """
        os.register_at_fork(
            before=self.__hold, after_in_parent=self.__let_go, after_in_child=self.__let_go
        )
        return self

    # A thread that forks inside a block of `lock` holds the lock already, and keeps it in both
    # processes.

    def __hold(self) -> None:
        if self.__holder != threading.get_ident():
            self.__lock.acquire()

    def __let_go(self) -> None:
        if self.__holder != threading.get_ident():
            self.__lock.release()

    def __repr__(self) -> str:
        return "<Guarded: lock it to see what is inside>"


class View(MutableMapping[K, V]):
    """A `Guarded` map while its lock is held. Raises `RuntimeError` afterwards."""

    __slots__ = ("__map", "__thread")

    def __init__(self, content: dict[K, V], thread: int) -> None:
        """Use `Guarded.lock` instead."""
        self.__map: dict[K, V] | None = content
        self.__thread = thread

    def __getitem__(self, key: K) -> V:
        return self.__alive()[key]

    def __setitem__(self, key: K, value: V) -> None:
        self.__alive()[key] = value

    def __delitem__(self, key: K) -> None:
        del self.__alive()[key]

    def __len__(self) -> int:
        return len(self.__alive())

    def __contains__(self, key: object) -> bool:
        return key in self.__alive()

    def __iter__(self) -> Iterator[K]:
        # Checked at each step: an iterator that left the block must not go on without the lock.
        steps = iter(self.__alive())
        while True:
            self.__alive()
            try:
                key = next(steps)
            except StopIteration:
                return
            yield key

    def __repr__(self) -> str:
        return "<a locked view>" if self.__map is not None else "<a view whose lock is released>"

    def release(self) -> None:
        """End the view's use."""
        self.__map = None

    def __alive(self) -> dict[K, V]:
        if self.__map is None:
            raise RuntimeError("the lock was released: this view can't be used any more")
        if threading.get_ident() != self.__thread:
            raise RuntimeError("another thread holds the lock: this view is only for that thread")
        return self.__map
