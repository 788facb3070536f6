"""The status page at ``/ui/`` (docs/status-page.md): its static files, and the data that they fetch."""
