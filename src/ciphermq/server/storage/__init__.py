"""The broker's stored state as a whole: whether all parts are there, and belong together.

marker       the file that names a broker's journal and catalog, and where its copies are
inspection   compares the markers with the parts on the disk
acceptance   lets an operator accept a loss of data
names        the queues and exchanges that stay reserved for their owners after such a loss
presence     the lock that shows whether a server runs
move_note    the progress of a move to another engine
"""
