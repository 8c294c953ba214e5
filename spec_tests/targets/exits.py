"""Notices when a program under test exits in the middle of a test."""

from spec_tests.targets.programs import Program


class Exits:
    """The programs of one test that have started, and should run until the suite ends them."""

    def __init__(self) -> None:
        self.programs: list[Program] = []

    def check(self) -> None:
        """Raise ProgramError if a program has ended by itself."""
        for program in self.programs:
            if program.has_ended_by_itself():
                program.check()

    def summary(self) -> str:
        """Say in one line which programs have ended by themselves; "" if none has."""
        return "; ".join(one.ending() for one in self.programs if one.has_ended_by_itself())
