"""Runs a procedure against real hosts."""


def run_procedure(router, procedure):
    """``router`` is a blocking router."""
    driver, admin = router.admin._find()
    return driver.run(admin._run, procedure, None)
