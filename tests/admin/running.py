"""Runs a procedure against real hosts."""


def run_procedure(router, procedure):
    """Run ``procedure`` on the blocking router ``router``, and return its result."""
    driver, admin = router.admin._find()
    return driver.run(admin._run, procedure, None)
