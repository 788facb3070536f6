"""The PyInstaller hook for both packages. PyInstaller reads these variables."""

from __future__ import annotations

from shardraft.freezing.contents import data_files, hidden_imports

hiddenimports = hidden_imports()
datas = data_files()
