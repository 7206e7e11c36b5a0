"""Reads failure traces, in InfiniteHBD's JSON format or as CSV.

A trace with dates starts at midnight before its first failure. Any trace ends with its last event,
unless --trace-days is given.

CSV may have commas, semicolons or tabs. Headers and scopes may be in any letter case, and titles,
other columns, empty rows and a `Total` row are skipped. Local notations such as `31/01/2024` and
`2,25` work too, but if no other time in the file settles what `01/02/2024` or `1,234` means, the
command stops and names the line. JSON may have comments, unsorted events, or one event per line
instead of an array.
"""
