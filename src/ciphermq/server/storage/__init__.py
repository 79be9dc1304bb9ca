"""The broker's stored state as a whole: whether all parts are there, and belong together.

marker       the file that names a broker's journal and catalog, and where its copies are
inspection   compares the markers with what is there
acceptance   what an operator does to go on without what is lost
"""
