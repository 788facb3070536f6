"""The nightly stage ``platforms``: Windows under Wine, ARM64 under qemu, and Linux with the limits of macOS."""
