------------------------------- MODULE Ownership -------------------------------
(* Can two processes ever own the same session at the same instant?

   The model follows one session through moves, failovers and restarts, while messages are late and clocks drift.

   Raft is assumed to be correct. There is one log, a committed entry stays in it, and a new leader has applied the whole
   log before it adds an entry. An entry that gets lost changes nothing, so the model leaves such entries out. Every
   other entry is in the log from the moment at which the leader writes the time into it. Each process applies the entry
   at any time after that.

   With each tick every clock advances by 1 or 2, chosen independently each time. So a clock may be slower or faster
   than true time by a third. The holder of a lease subtracts that third and the cluster adds it. So the cluster's lease
   is twice as long as the holder's.

   The state holds no time of day, only how much is left of each period. So the model bounds neither time nor the number
   of renewals, entries and leaders. It bounds only the number of changes of the session.

   Keeps("x") marks the place where the code keeps rule "x". With LeftOut = "x" the model breaks that rule, and then TLC
   must find two owners. *)

(* The rules, each with the code that implements it. The run ownership-without-x leaves out the rule "x".

   "send"           The leaseholder counts its lease from before it sent the renewal.
                      LeaseKeeper.tick in raftstore/core/lease.py
   "match"          A response counts only for its own renewal.
                      LeaseKeeper.tick; Proposals.settle in raftstore/core/proposals.py
   "shorten"        The leaseholder subtracts the clock drift from its lease.
                      Replica.holder_lease_ns in raftstore/core/replica.py
   "lengthen"       The machine adds the clock drift to the lease.
                      lease_length_ms in raftstore/ownership/records.py
   "lapse"          No node takes over a session before the owner's lease has expired.
                      _successor in raftstore/ownership/transitions.py
   "former"         The leases of the owner's older processes must have ended, too.
                      is_lost in raftstore/ownership/records.py
   "fence"          A new process of the owner must also wait for them.
                      join in raftstore/ownership/nodes.py; succession in raftstore/ownership/transitions.py
   "newest"         When a newer process has joined, the machine refuses the older one, and the older one stops when it
                    learns of this.
                      StateMachine._newcomer in raftstore/ownership/machine.py; Replica._note_nodes
   "stop"           The owner stops acting before it asks for a freeze or a transfer.
                      Core.submit in raftstore/core/core.py
   "grant"          A session stays out of the owned set until the outcome of such a request is known.
                      Owned.grant in raftstore/core/lease.py
   "strike"         A process that applies an entry removes the session that the entry takes away from it.
                      Replica._note_change
   "version"        A request that was answered never takes effect again.
                      StateMachine._apply_op; _owner in raftstore/ownership/transitions.py
   "commit"         A process learns of an entry only when the entry is committed.
                      Replica.apply; Outbox in raftstore/raft/messages.py
   "leave"          A process stops acting before it announces that it is leaving.
                      Owned.give_up_all
   "anchor"         A follower corrects its estimate of cluster time with every entry.
                      Replica._take_anchor
   "rearm"          When cluster time resumes after a full cluster restart, every lease that had not ended starts again
                    in full.
                      rearm in raftstore/ownership/nodes.py *)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS Nodes,      \* The first process of each node has joined the cluster.
          Restarts,   \* These nodes may get a second process, whether the first one is dead or not.
          Lease,      \* how long a lease lasts for its holder, by the holder's own clock
          Window,     \* how many entries a process can be behind and still apply them; beyond that it gets a snapshot
          Versions,   \* the last version that the session can reach
          Guess,      \* how far the version that a caller names may be ahead of what its process has applied
          SentLate,   \* Each renewal is sent in the moment in which the leader adds it to the log. That is the worst
                      \* case, because the holder's lease then lasts longest. And there are fewer states.
          LeftOut     \* the rule that is left out, or ""

VARIABLES machine,    \* the ownership machine after the last entry of the log. It knows the session, and for each node
                      \* the newest process, what is left of its lease, and how long older processes may act (fence).
          log,        \* the entries that some process has not applied yet, the oldest first
          leader,
          \* For each process:
          life,       \* "none" before it starts, "runs", "left" if it has announced its shutdown, "dead"
          behind,     \* how many entries it has not applied
          seen,       \* the session after the last entry that it has applied
          held,       \* the epoch under which the session is in the owned set, or 0 if it is not there
          giving,     \* how many of its own requests to give the session away have an unknown outcome
          lease,      \* what is left of its lease, by its own clock
          waits,      \* how long ago it sent the renewal that is in flight, or -1 if there is none
          estimate,   \* how much cluster time has passed since the last entry, as this process estimates it
          anchored    \* whether it knows cluster time, from an entry that was made in its own lifetime

vars == <<machine, log, leader, life, behind, seen, held, giving, lease, waits, estimate, anchored>>

Keeps(rule) == rule # LeftOut
HolderLease == IF Keeps("shorten") THEN Lease ELSE (3 * Lease) \div 2
ClusterLease == IF Keeps("lengthen") THEN 2 * Lease ELSE (3 * Lease) \div 2
Processes == (Nodes \X {1}) \cup (Restarts \X {2})
TooFar == Window + 1   \* A process that is this far behind needs a snapshot.
Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
First == CHOOSE n \in Nodes : TRUE
New == [owner |-> First, process |-> 1, state |-> "attached", version |-> 1, epoch |-> 1, target |-> First]

---------------------------------------------------------------------------------
(* Invariants. *)

Owns(p) == life[p] = "runs" /\ held[p] > 0 /\ lease[p] > 0
NeverTwo == Cardinality({p \in Processes : Owns(p)}) <= 1
(* A receiver of fencing tokens relies on this: no process holds a higher epoch than the current owner. *)
OwnerHasHighestEpoch ==
  \A p \in Processes : /\ held[p] <= machine.session.epoch
                       /\ held[p] = machine.session.epoch => p[1] = machine.session.owner

Init ==
  /\ machine = [session |-> New, newest |-> [n \in Nodes |-> 1],
                lease |-> [n \in Nodes |-> 0], fence |-> [n \in Nodes |-> 0]]
  /\ log = <<>>
  /\ leader \in Nodes \X {1}
  /\ life = [p \in Processes |-> IF p[2] = 1 THEN "runs" ELSE "none"]
  /\ behind = [p \in Processes |-> 0]
  /\ seen = [p \in Processes |-> New]
  /\ held = [p \in Processes |-> IF p = <<First, 1>> THEN 1 ELSE 0]
  /\ giving = [p \in Processes |-> 0]
  /\ lease = [p \in Processes |-> 0]
  /\ waits = [p \in Processes |-> -1]
  /\ estimate = [p \in Processes |-> 0]
  /\ anchored = [p \in Processes |-> p[2] = 1]

---------------------------------------------------------------------------------
(* Time passes. Nothing changes any more once a whole lease has passed, so the model counts no further. *)

NeedsClock(p) == /\ life[p] = "runs"
                 /\ lease[p] > 0 \/ waits[p] >= 0 \/ (anchored[p] /\ estimate[p] < ClusterLease)

Tick ==
  /\ \E steps \in [{p \in Processes : NeedsClock(p)} -> {1, 2}] :
       LET passed(p) == IF p \in DOMAIN steps THEN steps[p] ELSE 0 IN
       /\ lease' = [p \in Processes |-> Max(0, lease[p] - passed(p))]
       /\ waits' = [p \in Processes |->
            IF waits[p] < 0 THEN -1
            ELSE IF waits[p] + passed(p) < HolderLease THEN waits[p] + passed(p)
            ELSE IF Keeps("send") THEN -1 ELSE HolderLease]   \* An answer that arrives this late grants no lease.
       /\ estimate' = [p \in Processes |->
            IF anchored[p] THEN Min(ClusterLease, estimate[p] + passed(p)) ELSE estimate[p]]
  /\ UNCHANGED <<machine, log, leader, life, behind, seen, held, giving, anchored>>

---------------------------------------------------------------------------------
(* The leader adds an entry to the log, and writes its estimate of cluster time into it. The machine judges the entry by
   that time. The processes learn of the result when they apply the entry. *)

Now == Max(0, estimate[leader])   \* cluster time since the last entry
MayAppend == life[leader] = "runs" /\ behind[leader] < Window
Left(period) == Max(0, period - Now)
Leases == [n \in Nodes |-> Left(machine.lease[n])]
Fences == [n \in Nodes |-> Left(machine.fence[n])]
Changed(session) == [session EXCEPT !.version = @ + 1]

Longest(lags) == LET open == {lags[p] : p \in Processes} \ {TooFar} IN
                 CHOOSE k \in open \cup {0} : \A j \in open : j <= k
LastOf(entries, k) == SubSeq(entries, Len(entries) - k + 1, Len(entries))

AppendEntry(kind, p, session, leases, fences, newest) ==
  /\ machine' = [session |-> session, newest |-> newest, lease |-> leases, fence |-> fences]
  /\ behind' = [q \in Processes |-> IF life[q] = "runs" THEN Min(TooFar, behind[q] + 1) ELSE 0]
  /\ log' = LastOf(Append(log, [kind |-> kind, from |-> p, session |-> session]), Longest(behind'))
  /\ estimate' = [q \in Processes |->
       IF q = leader \/ ~Keeps("anchor") THEN Max(-ClusterLease, estimate[q] - Now) ELSE 0]
  /\ waits' = IF SentLate /\ kind \in {"renew", "join"} THEN [waits EXCEPT ![p] = 0] ELSE waits
  /\ UNCHANGED <<leader, life, seen, lease, anchored>>

IsNewest(p) == IF Keeps("newest") THEN machine.newest[p[1]] = p[2] ELSE p[2] <= machine.newest[p[1]]
HasLease(p) == IsNewest(p) /\ machine.lease[p[1]] > Now
NamesVersion(p) == machine.session.version - seen[p].version <= Guess
(* Only the owner may act, and its newer process only when the leases of the older ones have ended. *)
IsOwner(p) == /\ machine.session.owner = p[1]
              /\ machine.session.process = p[2] \/ Now >= machine.fence[p[1]] \/ ~Keeps("fence")
MayChange(p) == /\ MayAppend /\ anchored[leader] /\ machine.session.version < Versions
                /\ life[p] = "runs" /\ HasLease(p)

IsUnanswered(p) == \E i \in 1..Len(log) : /\ i > Len(log) - behind[p]
                                          /\ log[i].from = p /\ log[i].kind \in {"renew", "join"}

SendRenewal(p) ==
  /\ ~SentLate /\ life[p] = "runs" /\ waits[p] = -1 /\ behind[p] # TooFar
  /\ ~IsUnanswered(p) \/ ~Keeps("match")   \* Otherwise the answer to the previous renewal would count for this one.
  /\ waits' = [waits EXCEPT ![p] = 0]
  /\ UNCHANGED <<machine, log, leader, life, behind, seen, held, giving, lease, estimate, anchored>>

(* A process renews its lease, or joins as the newest process of its node. *)
GetLease(p) ==
  /\ MayAppend /\ anchored[leader] /\ life[p] = "runs"
  /\ SentLate \/ waits[p] >= 0
  /\ behind[p] # TooFar /\ ~IsUnanswered(p)
  /\ LET n == p[1]
         leases == [Leases EXCEPT ![n] = ClusterLease]
     IN
     \/ /\ IsNewest(p)
        /\ AppendEntry("renew", p, machine.session, leases, Fences, machine.newest)
     \/ /\ p[2] > machine.newest[n]
        /\ AppendEntry("join", p, machine.session, leases, [Fences EXCEPT ![n] = Max(@, Leases[n])],
                       [machine.newest EXCEPT ![n] = p[2]])
  /\ UNCHANGED <<held, giving>>

(* A process announces that it has stopped acting, so that others need not wait for its lease to expire. *)
Leave(p) ==
  /\ MayAppend /\ anchored[leader] /\ machine.newest[p[1]] = p[2] /\ machine.lease[p[1]] > 0
  /\ life[p] = "left" \/ (life[p] = "runs" /\ ~Keeps("leave"))
  /\ AppendEntry("leave", p, machine.session, [Leases EXCEPT ![p[1]] = 0], Fences, machine.newest)
  /\ UNCHANGED <<held, giving>>

(* The owner binds the session with a reattach, or with a resume after the session was moved to it. *)
Bind(p) ==
  /\ MayChange(p) /\ NamesVersion(p) /\ IsOwner(p)
  /\ machine.session.state # "frozen"
  /\ ~(machine.session.state = "attached" /\ machine.session.process = p[2])
  /\ AppendEntry("bind", p, Changed([machine.session EXCEPT !.state = "attached", !.process = p[2]]),
                 Leases, Fences, machine.newest)
  /\ UNCHANGED <<held, giving>>

(* Another node takes the session over, because no process of the owner can act any more. *)
TakeOver(p) ==
  /\ MayChange(p) /\ NamesVersion(p) /\ machine.session.owner # p[1]
  /\ Now >= machine.lease[machine.session.owner] \/ ~Keeps("lapse")
  /\ Now >= machine.fence[machine.session.owner] \/ ~Keeps("former")
  /\ AppendEntry("bind", p,
                 Changed([machine.session EXCEPT !.state = "attached", !.owner = p[1], !.process = p[2],
                                                 !.epoch = @ + 1, !.target = First]),
                 Leases, Fences, machine.newest)
  /\ UNCHANGED <<held, giving>>

(* The owner freezes the session and then transfers it. It takes the session out of the owned set before it sends either
   request. The model lets it do so when the entry is added, which is the latest moment that matters. Until the process
   knows the outcome, the session stays out of the owned set.

   `again` says that this is a second copy of a request whose outcome the process knows already. The copy names an old
   version, so the machine refuses it, unless that rule is left out. *)
GiveAway(p, again) ==
  /\ MayChange(p) /\ IsOwner(p)
  /\ NamesVersion(p) \/ again
  /\ \/ /\ machine.session.state \in {"attached", "recovering"}
        /\ \E target \in Nodes \ {p[1]} :
             AppendEntry("freeze", p,
                         Changed([machine.session EXCEPT !.state = "frozen", !.process = p[2], !.target = target]),
                         Leases, Fences, machine.newest)
     \/ /\ machine.session.state = "frozen"
        /\ LET target == machine.session.target IN
           AppendEntry("transfer", p,
                       Changed([machine.session EXCEPT !.state = "transferred", !.owner = target,
                                  !.process = machine.newest[target], !.epoch = @ + 1, !.target = First]),
                       Leases, Fences, machine.newest)
  /\ giving' = IF again THEN giving ELSE [giving EXCEPT ![p] = @ + 1]
  /\ held' = IF again \/ ~Keeps("stop") THEN held ELSE [held EXCEPT ![p] = 0]

(* The leader's sweep ends a move that takes too long. This can happen at any time. *)
Thaw ==
  /\ MayAppend /\ anchored[leader] /\ machine.session.version < Versions
  /\ machine.session.state \in {"frozen", "transferred"}
  /\ AppendEntry("thaw", leader, Changed([machine.session EXCEPT !.state = "recovering", !.target = First]),
                 Leases, Fences, machine.newest)
  /\ UNCHANGED <<held, giving>>

(* A leader that does not know cluster time resumes it from any point. So every lease that had not ended starts
   again in full. *)
ResumeClock ==
  /\ MayAppend /\ ~anchored[leader]
  /\ LET again(period) == IF period > 0 /\ Keeps("rearm") THEN ClusterLease ELSE 0 IN
     AppendEntry("clock", leader, machine.session, [n \in Nodes |-> again(machine.lease[n])],
                 [n \in Nodes |-> again(machine.fence[n])], machine.newest)
  /\ UNCHANGED <<held, giving>>

(* Another process can become the leader at any time, if it has applied the whole log. *)
ChangeLeader(p) ==
  /\ life[p] = "runs" /\ p # leader /\ behind[p] = 0
  /\ leader' = p
  /\ UNCHANGED <<machine, log, life, behind, seen, held, giving, lease, waits, estimate, anchored>>

---------------------------------------------------------------------------------
(* A process applies the next entry. It learns the outcome of its own requests in no other way. *)

IsBoundTo(session, p) == session.owner = p[1] /\ session.process = p[2] /\ session.state = "attached"

Apply(p) ==
  /\ life[p] = "runs" /\ behind[p] \in 1..Window
  /\ LET entry == log[Len(log) - behind[p] + 1]
         own == entry.from = p
         renewed == own /\ entry.kind \in {"renew", "join"} /\ waits[p] >= 0
         replaced == /\ entry.kind = "join" /\ entry.from[1] = p[1] /\ entry.from[2] > p[2]
                     /\ Keeps("newest")
     IN
     /\ behind' = [behind EXCEPT ![p] = @ - 1]
     /\ log' = LastOf(log, Longest(behind'))
     /\ seen' = [seen EXCEPT ![p] = entry.session]
     /\ giving' = [giving EXCEPT ![p] = IF own /\ entry.kind \in {"freeze", "transfer"} THEN Max(0, @ - 1) ELSE @]
     /\ held' = [held EXCEPT ![p] =
          IF replaced THEN 0
          ELSE IF own /\ entry.kind = "bind" /\ (giving[p] = 0 \/ ~Keeps("grant")) THEN entry.session.epoch
          ELSE IF (IsBoundTo(entry.session, p) /\ entry.session.epoch = @) \/ ~Keeps("strike") THEN @ ELSE 0]
     /\ lease' = [lease EXCEPT ![p] =
          IF renewed THEN Max(@, HolderLease - (IF Keeps("send") THEN waits[p] ELSE 0)) ELSE @]
     /\ waits' = [waits EXCEPT ![p] = IF renewed THEN -1 ELSE @]
     /\ anchored' = [anchored EXCEPT ![p] =
          @ \/ (own /\ entry.kind = "join") \/ (p = leader /\ entry.kind = "clock")]
     \* A follower counts from when it received the newest entry. That is as early as the entry was made, or only now.
     /\ \E early \in BOOLEAN :
          estimate' = [estimate EXCEPT ![p] = IF anchored[p] /\ (p = leader \/ early \/ ~Keeps("anchor")) THEN @ ELSE 0]
     /\ life' = [life EXCEPT ![p] = IF replaced THEN "dead" ELSE @]
  /\ UNCHANGED <<machine, leader>>

(* A process installs a snapshot instead of applying entries. It keeps the session only if the snapshot says that it is
   still bound to this process under the same epoch. A renewal that the snapshot covers gives no lease. *)
InstallSnapshot(p) ==
  /\ life[p] = "runs" /\ behind[p] > 0
  /\ LET replaced == machine.newest[p[1]] > p[2] /\ Keeps("newest") IN
     /\ behind' = [behind EXCEPT ![p] = 0]
     /\ log' = LastOf(log, Longest(behind'))
     /\ seen' = [seen EXCEPT ![p] = machine.session]
     /\ held' = [held EXCEPT ![p] =
          IF ~replaced /\ IsBoundTo(machine.session, p) /\ machine.session.epoch = @ THEN @ ELSE 0]
     /\ giving' = [giving EXCEPT ![p] = 0]
     /\ life' = [life EXCEPT ![p] = IF replaced THEN "dead" ELSE @]
     /\ waits' = [waits EXCEPT ![p] = -1]
     /\ estimate' = [estimate EXCEPT ![p] = IF Keeps("anchor") THEN 0 ELSE @]
  /\ UNCHANGED <<machine, leader, lease, anchored>>

(* The application confirms a binding that was committed after its caller had given up. *)
Confirm(p) ==
  /\ life[p] = "runs" /\ held[p] = 0 /\ IsBoundTo(seen[p], p) /\ giving[p] = 0
  /\ held' = [held EXCEPT ![p] = seen[p].epoch]
  /\ UNCHANGED <<machine, log, leader, life, behind, seen, giving, lease, waits, estimate, anchored>>

(* This happens only if the rule "commit" is left out. A process learns that its lease was renewed before a majority has
   the entry, and then the entry gets lost. *)
HearTooEarly(p) ==
  /\ ~Keeps("commit") /\ waits[p] >= 0 /\ machine.newest[p[1]] = p[2]
  /\ lease' = [lease EXCEPT ![p] = Max(@, HolderLease - waits[p])]
  /\ waits' = [waits EXCEPT ![p] = -1]
  /\ UNCHANGED <<machine, log, leader, life, behind, seen, held, giving, estimate, anchored>>

---------------------------------------------------------------------------------
(* A process crashes ("dead"), or shuts down gracefully ("left"). A newer process of its node can start at any time. *)

End(p, how) ==
  /\ life[p] = "runs"
  /\ life' = [life EXCEPT ![p] = how]
  /\ behind' = [behind EXCEPT ![p] = 0]
  /\ log' = LastOf(log, Longest(behind'))
  /\ seen' = [seen EXCEPT ![p] = New]
  /\ held' = [held EXCEPT ![p] = 0]
  /\ giving' = [giving EXCEPT ![p] = 0]
  /\ lease' = [lease EXCEPT ![p] = 0]
  /\ waits' = [waits EXCEPT ![p] = -1]
  /\ estimate' = [estimate EXCEPT ![p] = 0]
  /\ anchored' = [anchored EXCEPT ![p] = FALSE]
  /\ UNCHANGED <<machine, leader>>

Start(p) ==
  /\ life[p] = "none"
  /\ life' = [life EXCEPT ![p] = "runs"]
  /\ seen' = [seen EXCEPT ![p] = machine.session]
  /\ UNCHANGED <<machine, log, leader, behind, held, giving, lease, waits, estimate, anchored>>

Next == \/ Tick \/ Thaw \/ ResumeClock
        \/ \E p \in Processes :
             \/ SendRenewal(p) \/ GetLease(p) \/ Leave(p)
             \/ Bind(p) \/ TakeOver(p) \/ GiveAway(p, FALSE) \/ (~Keeps("version") /\ GiveAway(p, TRUE))
             \/ ChangeLeader(p) \/ Apply(p) \/ InstallSnapshot(p) \/ Confirm(p) \/ HearTooEarly(p)
             \/ End(p, "dead") \/ End(p, "left") \/ Start(p)
Spec == Init /\ [][Next]_vars
================================================================================
