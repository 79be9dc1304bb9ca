"""Hash tables in mapped files: keys and values of fixed sizes, outside of a process's own memory.

A table belongs to one process, its writer; others can read it meanwhile. There are three layouts,
one module each, which differ in where a record may be::

    robin_hood   in order of the hash, as near to its home slot as the others allow
    hopscotch    in one of the 256 slots that begin at its home slot
    cuckoo       in one of two buckets of eight slots

All three are *open-addressed*: a record is in the array itself, and no pointers lead to it. So a
look-up touches one or two parts of the file. In Python, the number of steps matters more than the
work in each. So the arrays are laid out for searching and shifting with `bytes.find`, `bisect` and
`memmove`.

A table is a cache. When its file is not as the last `checkpoint` left it, `open_table` refuses it,
and its owner rebuilds it from its source.

`mapped`   the file, its checksums, and the counter that readers check
`table`    the interface: `HashTable` for its writer, `TableReader` for others
"""

from ciphermq.tables.table import (
    LAYOUTS,
    HashTable,
    TableReader,
    create_table,
    open_table,
    read_table,
)

__all__ = ["LAYOUTS", "HashTable", "TableReader", "create_table", "open_table", "read_table"]
