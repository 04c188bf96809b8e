--------------------------------- MODULE Pulses ---------------------------------
(* Can a node still act when the cluster has ended its lease early?

   The model follows one holder and the voters that grant its short lease, while messages are late, clocks drift, voters
   restart, and the seats and the length of the short lease change.

   Raft is assumed to be correct, as in Ownership.tla, and so is what that model shows: the holder stops at the end of each
   logged lease before the machine regards that lease as ended. So logged leases have no clock here. They run out at any
   time, the older ones first. A lease is named by the index of its entry. The machine also refuses to end a lease that a
   resume has restarted. That only omits steps of EndEarly, so the model needs no rule for it.

   A server is a data directory, as in Members.tla. No voter needs a lease of its own for anything, so each of them may
   be a witness. A holder without a seat is a learner. The holder's own server also stands for a newer process there.

   With each tick every clock advances by 1 or 2, so a voter's promise is twice as long as the holder's short lease.

   Keeps("x") marks the place where the code keeps rule "x". With LeftOut = "x" the model breaks that rule, and then TLC
   must find two owners. *)

(* The rules, each with the code that implements it. The run pulses-without-x leaves out the rule "x".
   The code is in raftstore/core/short_lease.py, unless a rule names another file.

   "promises"       The leaseholder acts only while a majority has promised.
                      Pulses.until_ns
   "seats"          Only the promise of a seat counts, and that holds for the leaseholder's own too.
                      _majority_value
   "send"           The leaseholder counts from before it sent the lease heartbeat.
                      Pulses.send
   "shorten"        The leaseholder subtracts the clock drift.
                      holder_ns
   "lengthen"       A voter adds the clock drift.
                      voter_ns
   "wait"           A voter withdraws only when its promise has expired.
                      Voter.check
   "refuse"         A voter never promises for a lease from which it has withdrawn, or for an older one.
                      Voter.answer
   "own"            No node withdraws from its own lease.
                      Voter._holders
   "withdrawals"    The leader ends a lease only when a majority has withdrawn from it.
                      EarlyEnds._is_withdrawn
   "start-waits"    A voter starts as if it had just promised.
                      Voter._promise_ends_ns
   "start-refuses"  A voter starts as if it had withdrawn from all leases in its log.
                      Voter._refuses
   "durable"        A voter withdraws only from a lease that is on its disk.
                      Voter._has_stored
   "compare"        The machine does not end a lease that was renewed meanwhile.
                      end_lease in raftstore/ownership/nodes.py
   "firm"           After a change of the seats or of the short lease, no lease ends early until those from before have
                    expired.
                      keep_leases_firm in raftstore/ownership/nodes.py
   "drop"           A leaseholder that applies an early end forgets its logged leases.
                      Replica.apply in raftstore/core/replica.py
   "snapshot"       A leaseholder also forgets them if it installs a snapshot while its lease could end early.
                      Replica._doubt_lease *)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS Servers,
          Holder,
          Founders,   \* the seats of the first map
          SeatSets,   \* the seats that a later map may have. Nothing relies on their changing one by one.
          First,      \* the short lease of the first map, by the holder's clock, or 0 for none
          Shorts,     \* the same for later maps
          Restarts,   \* the voters that may restart, as often as they like
          Length,     \* of the log
          Alike,      \* servers that can be exchanged for each other
          LeftOut     \* the rule that is left out, or ""

VARIABLES log,        \* For each entry its kind, and the state of the machine after it:
                      \*   seats, short  the map
                      \*   lease         the lease that can be ended early, or 0
                      \*   firm          The leases up to this one must run out, whatever the voters say.
                      \*   ended         whether the holder's lease was ended early, and not renewed since
          ranOut,     \* The logged leases up to this one have run out.
          taken,      \* how long the log was when another node took the session over, or 0
          \* The holder:
          applied,
          granted,    \* the logged leases that it relies on
          asked,      \* for each voter, how long ago it sent the heartbeat whose answer is in flight
          backed,     \* for each voter, how long ago it sent the last heartbeat that was answered
          deadline,   \* for each logged lease, what is left of the time that it has given to `owns()` and the gate
          \* Each voter:
          silence,    \* how long ago it made its last promise
          refuses,    \* It makes no promise for the leases up to this one.
          disk,       \* Its disk has the log at least up to here.
          told        \* the newest lease from which it has announced its withdrawal. That message may arrive at any time.

holder == <<applied, granted, asked, backed, deadline>>
voters == <<silence, refuses, disk, told>>
vars == <<log, ranOut, taken, holder, voters>>

Keeps(rule) == rule # LeftOut
Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
HolderShort(short) == IF Keeps("shorten") THEN short ELSE (3 * short) \div 2
VoterShort(short) == IF Keeps("lengthen") THEN 2 * short ELSE (3 * short) \div 2
Longest == CHOOSE short \in Shorts \cup {First} : \A other \in Shorts \cup {First} : other <= short
LongAgo == HolderShort(Longest)   \* The holder counts no further.
Unlimited == LongAgo + 1          \* a deadline that only the logged lease limits
Voters == IF Keeps("own") THEN Servers \ {Holder} ELSE Servers
Machine == log[Len(log)]
IsMajority(servers, seats) == 2 * Cardinality(servers \cap seats) > Cardinality(seats)
Symmetry == Permutations(Alike)

---------------------------------------------------------------------------------
(* Invariants. A holder that has applied a later renewal has applied the takeover too, and drops the session. *)

NeverTwo == \A lease \in 1..taken : lease <= ranOut \/ deadline[lease] = 0

Init ==
  /\ log = <<[kind |-> "renew", seats |-> Founders, short |-> First, lease |-> IF First > 0 THEN 1 ELSE 0, firm |-> 0,
              ended |-> FALSE]>>
  /\ ranOut = 0 /\ taken = 0 /\ applied = 1 /\ granted = {1}
  /\ asked = [v \in Voters |-> -1]
  /\ backed = [v \in Voters |-> LongAgo]
  /\ deadline = [lease \in 1..Length |-> 0]
  /\ silence = [v \in Voters |-> 0]
  /\ refuses = [v \in Voters |-> 0]
  /\ disk = [v \in Voters |-> 0]
  /\ told = [v \in Voters |-> 0]

Tick ==
  /\ \E step \in {1, 2} :
       /\ asked' = [v \in Voters |->
            IF asked[v] < 0 THEN -1
            ELSE IF asked[v] + step < LongAgo THEN asked[v] + step
            ELSE IF Keeps("send") THEN -1 ELSE LongAgo]   \* An answer that arrives this late grants nothing.
       /\ backed' = [v \in Voters |-> Min(LongAgo, backed[v] + step)]
       /\ deadline' = [lease \in 1..Length |->
            IF deadline[lease] = Unlimited THEN Unlimited ELSE Max(0, deadline[lease] - step)]
  /\ \E steps \in [Voters -> {1, 2}] : silence' = [v \in Voters |-> Min(VoterShort(Longest), silence[v] + steps[v])]
  /\ UNCHANGED <<log, ranOut, taken, applied, granted, refuses, disk, told>>

(* Only the end of the firm leases lets anything new happen. *)
RunOut ==
  /\ ranOut < Machine.firm /\ ranOut' = Machine.firm
  /\ UNCHANGED <<log, taken, holder, voters>>

---------------------------------------------------------------------------------
(* The log. *)

Add(entry) == Len(log) < Length /\ log' = Append(log, entry) /\ UNCHANGED <<ranOut, taken, holder, voters>>

Renew == Add([Machine EXCEPT !.kind = "renew", !.lease = IF Machine.short > 0 THEN Len(log) + 1 ELSE 0,
                             !.ended = FALSE])

ChangeMap ==
  \E seats \in SeatSets, short \in Shorts :
    /\ <<seats, short>> # <<Machine.seats, Machine.short>>
    /\ Add([Machine EXCEPT !.kind = "map", !.seats = seats, !.short = short, !.lease = IF short > 0 THEN @ ELSE 0,
                           !.firm = IF Keeps("firm") /\ ~Machine.ended THEN Len(log) ELSE @])

(* A leader that had applied the log up to `seen` has counted the withdrawals. Its operation may be late. *)
EndEarly ==
  \E seen \in 1..Len(log) :
    LET lease == log[seen].lease
        gone == {v \in Voters : told[v] >= lease}
    IN /\ lease > 0 /\ Machine.lease > 0 /\ Machine.firm <= ranOut
       /\ IF Keeps("withdrawals") THEN IsMajority(gone, log[seen].seats) ELSE gone # {}
       /\ lease = Machine.lease \/ ~Keeps("compare")
       /\ Add([Machine EXCEPT !.kind = "end", !.lease = 0, !.ended = TRUE])

TakeOver ==
  /\ Machine.ended /\ taken' = Len(log)
  /\ UNCHANGED <<log, ranOut, holder, voters>>

---------------------------------------------------------------------------------
(* The holder. It uses the map that it has applied. *)

Apply ==
  /\ applied < Len(log) /\ applied' = applied + 1
  /\ granted' = IF log[applied'].kind = "renew" THEN granted \cup {applied'}
                ELSE IF log[applied'].kind = "end" /\ Keeps("drop") THEN {} ELSE granted
  /\ UNCHANGED <<log, ranOut, taken, asked, backed, deadline, voters>>

(* A snapshot may cover an early end. *)
InstallSnapshot ==
  /\ applied < Len(log) /\ applied' = Len(log)
  /\ granted' = IF Keeps("snapshot") /\ log[applied].lease > 0 THEN {} ELSE granted
  /\ UNCHANGED <<log, ranOut, taken, asked, backed, deadline, voters>>

(* A late lease heartbeat gives the holder less time and names an older lease, so the worst case is no delay. *)
Pulse(v) ==
  /\ v # Holder /\ log[applied].lease > 0
  /\ log[applied].lease > refuses[v] \/ ~Keeps("refuse")
  /\ silence' = [silence EXCEPT ![v] = 0]
  /\ asked' = [asked EXCEPT ![v] = 0]
  /\ UNCHANGED <<log, ranOut, taken, applied, granted, backed, deadline, refuses, disk, told>>

HearPromise(v) ==
  /\ asked[v] >= 0
  /\ backed' = [backed EXCEPT ![v] = IF Keeps("send") THEN Min(@, asked[v]) ELSE 0]
  /\ asked' = [asked EXCEPT ![v] = -1]
  /\ UNCHANGED <<log, ranOut, taken, applied, granted, deadline, voters>>

(* The holder advances its deadline. It never moves it back, because a gate may have it. While clients are leaving,
   a gate continues with an older logged lease. The oldest one is the worst case. *)
Running == {lease \in granted : lease > ranOut}
Extend ==
  /\ Running # {}
  /\ LET oldest == CHOOSE lease \in Running : \A other \in Running : lease <= other
         seats == log[applied].seats
         short == HolderShort(log[applied].short)
         backers(left) == {Holder} \cup {v \in Voters : backed[v] + left <= short}
         suffice(servers) == IF ~Keeps("promises") THEN TRUE
                             ELSE IF Keeps("seats") THEN IsMajority(servers, seats)
                             ELSE 2 * Cardinality(servers) > Cardinality(seats)
     IN \E left \in IF short = 0 THEN {Unlimited} ELSE {n \in 1..short : suffice(backers(n))} :
          deadline' = [deadline EXCEPT ![oldest] = Max(@, left)]
  /\ UNCHANGED <<log, ranOut, taken, applied, granted, asked, backed, voters>>

---------------------------------------------------------------------------------
(* A voter. It may have applied the log up to any point, and uses the map that it has there. *)

Withdraw(v) ==
  \E seen \in 1..Len(log) :
    LET lease == log[seen].lease IN
    /\ lease > told[v] /\ log[seen].short > 0
    /\ silence[v] >= VoterShort(log[seen].short) \/ ~Keeps("wait")
    /\ refuses' = [refuses EXCEPT ![v] = Max(@, lease)]
    /\ disk' = [disk EXCEPT ![v] = IF Keeps("durable") THEN Max(@, lease) ELSE @]
    /\ told' = [told EXCEPT ![v] = lease]
    /\ UNCHANGED <<log, ranOut, taken, holder, silence>>

Restart(v) ==
  /\ v \in Restarts
  /\ silence' = [silence EXCEPT ![v] = IF Keeps("start-waits") THEN 0 ELSE VoterShort(Longest)]
  /\ refuses' = [refuses EXCEPT ![v] = IF Keeps("start-refuses") THEN disk[v] ELSE 0]
  /\ UNCHANGED <<log, ranOut, taken, holder, disk, told>>

Next == \/ Tick \/ RunOut \/ Renew \/ ChangeMap \/ EndEarly \/ TakeOver \/ Apply \/ InstallSnapshot \/ Extend
        \/ \E v \in Voters : Pulse(v) \/ HearPromise(v) \/ Withdraw(v) \/ Restart(v)
Spec == Init /\ [][Next]_vars
================================================================================
