"""Every public call with odd arguments: only that call may fail, and in the same way in both builds."""
