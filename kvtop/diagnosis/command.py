"""The analyzer of a command that has exited: it accounts for the time of the whole run."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import override

from kvtop.analysis.command.account import account_for_run
from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.diagnosis.base_analyzer import Analysis, short_run_caveat
from kvtop.diagnosis.model import Diagnosis, Finding
from kvtop.diagnosis.program import ProgramAnalyzer
from kvtop.diagnosis.schedule import SECONDS_BETWEEN_ANALYSES
from kvtop.diagnosis.searches.processes import with_exit_status
from kvtop.model.events import CommandExit
from kvtop.model.profile.scope import Scope


class CommandAnalyzer(ProgramAnalyzer):
    """Diagnoses a command's run from start to exit.

    If only a time range within the run is selected, that range is diagnosed like a running program.
    """

    _account: tuple[object, RunAccount | None] = None, None

    @property
    def _exit(self) -> CommandExit:
        assert self.state.command_exit is not None
        return self.state.command_exit

    @override
    def analyze(self, scope: Scope) -> Analysis:
        run = self._run_account(scope)
        return super().analyze(scope) if run is None else self._analyze(scope, run)

    @override
    def revision(self) -> object:
        return super().revision(), self._run_revision()

    def _run_account(self, scope: Scope) -> RunAccount | None:
        """Return a breakdown of the command's run time.

        The result is None if a time range is selected, or if the command is a mostly idle server.
        """
        if scope.range is not None:
            return None
        if (revision := self._run_revision()) != self._account[0]:
            self._account = revision, account_for_run(self.state)
        _, account = self._account
        awaits_work = account is not None and account.is_mostly_idle
        return None if awaits_work and self.state.requests.are_seen_by_kernel else account

    def _run_revision(self) -> object:
        """Return a cache key that changes when samples or source lines arrive after the exit."""
        state = self.state
        observed = state.sample_revision, state.threads.revision
        # Children that outlive the command keep adding samples, which are not part of its run.
        is_settled = state.newest > self._exit.time + SECONDS_BETWEEN_ANALYSES
        lines = state.sources.revision, state.table.rename_count
        return self._exit, is_settled or observed, lines

    @override
    def _caveat(self, scope: Scope, analysis: Analysis) -> str:
        if scope.range is not None or not self.is_complete(scope) or self._run_account(scope):
            return ""
        # perf samples a command from its start, before the first wall-time interval.
        return short_run_caveat(self._exit.wall_seconds)

    @override
    def _diagnosis(
        self, scope: Scope, analysis: Analysis, findings: Sequence[Finding], summary: Finding | None
    ) -> Diagnosis:
        if findings:
            findings = [with_exit_status(findings[0], self.state, scope), *findings[1:]]
        elif summary is not None:
            summary = with_exit_status(summary, self.state, scope)
        diagnosis = super()._diagnosis(scope, analysis, findings, summary)
        return dataclasses.replace(diagnosis, account=self._run_account(scope))
