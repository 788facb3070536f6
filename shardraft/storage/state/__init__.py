"""The applied state in LMDB."""
