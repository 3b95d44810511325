"""Leader election (section 5.2), with pre-vote (dissertation 9.6).

A follower whose election timeout expires first asks the voters whether they would vote for it.
Only if a majority would does it increment its term and request real votes.

Two rules make elections safe. A node votes at most once per term, so a term has at most one
leader. And it votes only for a log that is at least as up to date as its own, so every leader has
all committed entries (section 5.4.1).
"""

from __future__ import annotations

from kvtop.workload.raft.base import RaftBase
from kvtop.workload.raft.membership import has_quorum, majority
from kvtop.workload.raft.types import PreVote, PreVoteReply, RaftRole, TimeoutNow, Vote, VoteReply


class ElectionRules(RaftBase):
    """How a node campaigns, and how it votes."""

    # --- campaigning ---------------------------------------------------------------------------

    def _tick_election(self) -> None:
        self._election_elapsed += 1
        if self._election_elapsed < self._election_timeout:
            return
        self._reset_election_timer()
        if not self._may_campaign():
            return
        if self.settings.pre_vote:
            self._become_pre_candidate()
        else:
            self._become_candidate()

    def _may_campaign(self) -> bool:
        if self.id in self.configuration.voters:
            return True
        # Until its removal is committed, this node may have the longest log, and then no other
        # node can be elected (dissertation 4.2.2).
        return self.id in self._configs.at(self.log.committed).voters

    def _become_pre_candidate(self) -> None:
        self._enter_role(RaftRole.PRE_CANDIDATE, leader=None)
        last_index, last_term = self.log.last_index, self.log.last_term
        for node in self._other_voters():
            self._send(PreVote(self.id, node, self.term + 1, last_index, last_term))
        self._count_vote(self.id, True, self.nonce)

    def _become_candidate(self, transfer: bool = False) -> None:
        """Start the next term. The node's own vote counts once it is durable (`Raft.persisted`)."""
        self.term += 1
        self.vote = self.id
        self._enter_role(RaftRole.CANDIDATE, leader=None)
        last_index, last_term = self.log.last_index, self.log.last_term
        for node in self._other_voters():
            self._send(Vote(self.id, node, self.term, last_index, last_term, transfer, self.nonce))

    def _other_voters(self) -> list[int]:
        return sorted(self.configuration.voters - {self.id})

    def _count_vote(self, voter: int, granted: bool, nonce: int) -> None:
        self._votes.setdefault(voter, granted)
        if nonce:
            self._voter_nonces[voter] = nonce
        voters = self.configuration.voters
        supporters = {node for node, is_granted in self._votes.items() if is_granted}
        opponents = self._votes.keys() - supporters
        if has_quorum(voters, supporters, self._voter_nonces):
            if self.role is RaftRole.PRE_CANDIDATE:
                self._become_candidate()
            else:
                self._become_leader()
        elif len(voters - opponents) < majority(voters):
            self._become_follower(self.term, None)

    def _on_pre_vote_reply(self, message: PreVoteReply) -> None:
        expected_term = self.term + 1 if message.granted else self.term
        if self.role is RaftRole.PRE_CANDIDATE and message.term == expected_term:
            self._count_vote(message.sender, message.granted, message.nonce)

    def _on_vote_reply(self, message: VoteReply) -> None:
        if self.role is RaftRole.CANDIDATE and message.candidate_nonce == self.nonce:
            self._count_vote(message.sender, message.granted, message.nonce)

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        """Campaign at the leader's request, skipping the pre-vote (dissertation 3.10)."""
        if self.role is RaftRole.FOLLOWER and self._may_campaign():
            self._become_candidate(transfer=True)

    # --- voting --------------------------------------------------------------------------------

    def _has_live_leader(self) -> bool:
        """Return whether this node leads, or heard from a leader within ``election_ticks``.

        Always False if ``check_quorum`` is off.
        """
        if not self.settings.check_quorum or self.leader is None:
            return False
        return self.role is RaftRole.LEADER or self._election_elapsed < self.settings.election_ticks

    def _is_eligible(self, candidate: PreVote | Vote) -> bool:
        """Return whether the candidate's log qualifies it as leader (section 5.4.1)."""
        return self.log.is_up_to_date(candidate.last_index, candidate.last_term)

    def _on_pre_vote(self, message: PreVote) -> None:
        is_later_term = message.term > self.term
        if is_later_term and self._has_live_leader():
            return
        granted = is_later_term and self._is_eligible(message)
        term = message.term if granted else self.term
        self._send(PreVoteReply(self.id, message.sender, term, granted, self.nonce))

    def _on_vote(self, message: Vote) -> None:
        """Handle RequestVote (Figure 2, rule 2). Rule 1 is in `Raft._reconcile_term`."""
        if message.nonce and self.vote == message.sender:
            return  # The candidate may have forgotten that it has already led this term.
        granted = self.vote in (None, message.sender) and self._is_eligible(message)
        if granted:
            self.vote = message.sender
            self._reset_election_timer()
        self._reply_to_vote(message, granted)

    def _reply_to_vote(self, vote: Vote, granted: bool) -> None:
        self._send(VoteReply(self.id, vote.sender, self.term, granted, self.nonce, vote.nonce))
