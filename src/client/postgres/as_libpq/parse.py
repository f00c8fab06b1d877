"""Reads connection strings, one JSON string a line, and prints what libpq's PQconninfoParse makes of each."""

import ctypes
import json
import sys


class Option(ctypes.Structure):
    _fields_ = [(name, ctypes.c_char_p) for name in "keyword envvar compiled val label dispchar".split()]
    _fields_ += [("dispsize", ctypes.c_int)]


libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconninfoParse.restype = ctypes.POINTER(Option)

for line in sys.stdin.buffer.readlines():
    error = ctypes.c_char_p()
    options = libpq.PQconninfoParse(json.loads(line).encode(), ctypes.byref(error))
    if not options:
        print(json.dumps({"error": error.value.decode(errors="replace")}))
        continue
    values = {}
    for option in options:
        if option.keyword is None:
            break
        if option.val is not None:
            values[option.keyword.decode()] = option.val.decode(errors="replace")
    print(json.dumps(values))
