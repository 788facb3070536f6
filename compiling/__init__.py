"""Compiles the pure packages and ``wire`` with mypyc, for wheels and for the benchmark.

See docs/internals/compiled.md.

    python -m compiling build/compiled      # both packages in a wheel's layout, with compiled modules

This package copies the sources, rewrites attrs classes so that mypyc can make them native, and compiles the modules in
``modules.COMPILED_PATHS``. It must never modify the source tree or change behaviour; tests/compiling compares the
compiled code with the source.

Start with ``tree``.

- ``tree``: builds a compiled tree, and checks whether it is up to date.
- ``modules``: the list of compiled modules.
- ``values``: rewrites attrs classes as plain classes.
- ``public``: rewrites the classes that programs receive, for ``help``, subclasses and pickles.
- ``weak_references``: adds weak references to those classes, in the generated C.
- ``acyclic``: hides numerous small objects from the garbage collector.
- ``described``: run-time support for the rewritten classes.
- ``names``: rewrites name lookups in hot code.
- ``lines``: restores the original line numbers for tracebacks.
- ``corrections``: edits mypyc's C code where it differs from Python.
- ``dependencies``, ``reimports``: let a process import the packages a second time.
- ``compiler``: runs mypyc and the C compiler.
- ``toolchain``: finds and checks the C compiler.
- ``progress``: shows the progress of a build.
- ``metadata``: build options and the version string.
- ``backend``: the build backend.
- ``client``: builds the client-only wheel.
- ``__main__``: the command line.
"""
