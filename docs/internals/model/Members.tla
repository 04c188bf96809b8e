-------------------------------- MODULE Members --------------------------------
(* Can the members of a cluster change while it serves? And can its timeouts and leases change length?

   Both are stored in the cluster map, which is part of the Raft log. A server uses the newest map in
   its own log, whether that is committed or not.

   The model contains Raft itself, except for individual messages: a server hears a leader, votes, or copies a leader's log
   in one step. A late message could only make a lease shorter.

   A server is a data directory. If a node loses its disk, that server has crashed for good, and the node comes back as
   another server. So no server ever forgets anything.

   All clocks run at the same rate here, because Ownership.tla covers clocks that drift.

   Keeps("x") marks the place where the design keeps rule "x". With LeftOut = "x" the model breaks that rule, and then
   TLC must find a violation. *)

(* The rules, each with the code that implements it. The run members-without-x leaves out the rule "x".

   "own-term"       A leader changes the map only after an entry of its own term is committed. The map says who votes,
                    and how long timeouts and leases are.
                      why_not_change in raftstore/members/changes.py
   "one-at-a-time"  The next change waits until the last one is committed.
                      why_not_change
   "one-voter"      A change adds or removes at most one voter.
                      why_not_change
   "newest-map"     A server uses the newest map in its log, even if it has installed a snapshot with an older one.
                      HardenedJournal.map in raftstore/raft/journal.py
   "has-map"        For a leader's read lease only responses from servers with the leader's newest map count.
                      Reads._renew_read_lease in raftstore/raft/reads.py
   "has-term"       These servers must also have an entry of the leader's own term.
                      Reads._renew_read_lease
   "new-lease"      A leader that changes the map gives up its read lease until a majority has the new map.
                      Reads._use_map
   "sticky"         A server that has heard from a leader within the election timeout grants no votes.
                      Elections._hears_leader in raftstore/raft/election.py
   "restart"        A server that restarts waits for a whole election timeout before it votes.
                      Elections._may_have_heard_leader
   "removed-waits"  A removed owner keeps its sessions until its lease has expired.
                      removable in raftstore/ownership/nodes.py; is_lost in raftstore/ownership/records.py
   "same-length"    The owner and the cluster measure a lease by the same map.
                      Replica.holder_lease_ns in raftstore/core/replica.py *)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS Servers,
          Founders,     \* the servers that vote in the first map
          First,        \* the first owner of the session
          Terms,        \* the last term of Raft
          Length,       \* how many entries a log can have
          Changes,      \* how often the map can change
          Timeouts,     \* the possible lengths of the election timeout, in ticks; the lease of an owner is as long
          VoterSets,    \* the sets of servers that can be given the vote
          Learners,     \* the servers that copy the log even when they have no vote
          Owners,       \* the servers that can own the session
          Restarts,     \* the servers that can restart
          Alike,        \* servers that the other constants treat alike, so that TLC need not try them in every order
          LeftOut       \* the rule that is left out, or ""

VARIABLES log,          \* for each server its log; each entry holds the whole state after it, see Founding
          commit,       \* how many entries each server knows to be committed
          term,         \* the term of each server
          leads,        \* whether each server believes that it leads
          silence,      \* how long ago each server heard a leader
          readLease,    \* how long each leader may still answer reads without asking a majority
          changes       \* how often the map has changed

vars == <<log, commit, term, leads, silence, readLease, changes>>

Keeps(rule) == rule # LeftOut
Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
Longest == CHOOSE t \in Timeouts : \A other \in Timeouts : other <= t

Founding == [term |-> 0,
             voters |-> Founders, timeout |-> Longest,      \* the map
             owner |-> First,                               \* who owns the one session
             cluster |-> 0,                                 \* what is left of the owner's lease, as the cluster counts
             holder |-> 0]                                  \* the same, as the owner counts

Init == /\ log = [s \in Servers |-> <<Founding>>]
        /\ commit = [s \in Servers |-> 1]
        /\ term = [s \in Servers |-> 0]
        /\ leads = [s \in Servers |-> FALSE]
        /\ silence = [s \in Servers |-> Longest]
        /\ readLease = [s \in Servers |-> 0]
        /\ changes = 0

Last(s) == log[s][Len(log[s])]
IsMajority(some, all) == 2 * Cardinality(some \cap all) > Cardinality(all)
(* The smallest possible majority. If a leader asked more servers, that would only bind more of them. *)
IsSmallestMajority(some, all) == some \subseteq all /\ Cardinality(some) = (Cardinality(all) \div 2) + 1

HasSameMap(a, b) == a.voters = b.voters /\ a.timeout = b.timeout
(* The index of the entry that brought the server's newest map. *)
MapIndex(s) == CHOOSE i \in 1..Len(log[s]) :
                 /\ \A j \in i..Len(log[s]) : HasSameMap(log[s][j], Last(s))
                 /\ i = 1 \/ ~HasSameMap(log[s][i - 1], Last(s))
(* The index of the first entry that the leader created in its own term. *)
FirstOwn(l) == CHOOSE i \in 1..Len(log[l]) : log[l][i].term = term[l] /\ (i = 1 \/ log[l][i - 1].term < term[l])
HasCopied(s, l, i) == Len(log[s]) >= i /\ \A j \in 1..i : log[s][j] = log[l][j]
(* An entry of the leader's own term is committed, so the leader has everything that earlier leaders have committed. *)
IsReady(l) == leads[l] /\ commit[l] <= Len(log[l]) /\ log[l][commit[l]].term = term[l]

---------------------------------------------------------------------------------
(* Invariants. *)

(* No committed entry is ever lost, and all servers agree on each. *)
Kept(s) == commit[s] <= Len(log[s])
Agreed == \A s, r \in Servers :
            Kept(s) /\ (Kept(r) => \A i \in 1..Min(commit[s], commit[r]) : log[s][i] = log[r][i])

(* The session never has two owners. *)
Owns(n) == Kept(n) /\ log[n][commit[n]].owner = n /\ log[n][commit[n]].holder > 0
NeverTwo == Cardinality({n \in Owners : Owns(n)}) <= 1

(* A leader with a read lease, or one that a majority would still answer, knows everything that is committed. *)
KnowsAll(l) == \A s \in Servers : commit[s] <= commit[l]
NoOldRead == \A l \in Servers : IsReady(l) /\ readLease[l] > 0 => KnowsAll(l)
NoOldAnswer == \A l \in Servers, some \in SUBSET Servers :
                 IsReady(l) /\ IsSmallestMajority(some, Last(l).voters) /\ (\A s \in some : term[s] <= term[l])
                   => KnowsAll(l)

---------------------------------------------------------------------------------
Less(period) == Max(0, period - 1)
Tick == /\ silence' = [s \in Servers |-> Min(Longest, silence[s] + 1)]
        /\ readLease' = [s \in Servers |-> Less(readLease[s])]
        /\ log' = [s \in Servers |->
                     [i \in 1..Len(log[s]) |-> [log[s][i] EXCEPT !.cluster = Less(@), !.holder = Less(@)]]]
        /\ UNCHANGED <<commit, term, leads, changes>>

---------------------------------------------------------------------------------
(* Elections. *)

IsUpToDate(c, s) == \/ Last(c).term > Last(s).term
                    \/ Last(c).term = Last(s).term /\ Len(log[c]) >= Len(log[s])
(* A server that has heard a leader within its election timeout grants no votes. A leader that votes has stepped down. *)
MayVote(s) == leads[s] \/ silence[s] >= Last(s).timeout \/ ~Keeps("sticky")
(* A server that installs a snapshot may keep newer entries after it, so it must not use the snapshot's map. *)
MapInForce(c) == IF Keeps("newest-map") THEN Last(c) ELSE log[c][commit[c]]

Elect(c, some) ==
  LET new == 1 + CHOOSE t \in {term[s] : s \in some} : \A s \in some : term[s] <= t
      voters == MapInForce(c).voters
  IN
  /\ ~leads[c] /\ c \in voters /\ c \in some /\ IsSmallestMajority(some, voters)
  /\ new <= Terms /\ Len(log[c]) < Length
  /\ \A s \in some : MayVote(s) /\ IsUpToDate(c, s)
  /\ term' = [s \in Servers |-> IF s \in some THEN new ELSE term[s]]
  /\ leads' = [s \in Servers |-> s = c \/ (leads[s] /\ s \notin some)]
  /\ readLease' = [s \in Servers |-> IF s \in some THEN 0 ELSE readLease[s]]
  /\ log' = [log EXCEPT ![c] = Append(@, [Last(c) EXCEPT !.term = new, !.voters = voters])]
  /\ UNCHANGED <<commit, silence, changes>>

(* A server that restarts may have answered a leader just before, so it waits for a whole election timeout. *)
Restart(s) == /\ silence' = [silence EXCEPT ![s] = IF Keeps("restart") THEN 0 ELSE Longest]
              /\ leads' = [leads EXCEPT ![s] = FALSE]
              /\ readLease' = [readLease EXCEPT ![s] = 0]
              /\ UNCHANGED <<log, commit, term, changes>>

---------------------------------------------------------------------------------
(* What a leader does. *)

Hear(l, some) ==
  /\ leads[l] /\ \A s \in some : term[s] <= term[l]
  /\ term' = [s \in Servers |-> IF s \in some THEN term[l] ELSE term[s]]
  /\ leads' = [s \in Servers |-> leads[s] /\ (s = l \/ s \notin some)]
  /\ silence' = [s \in Servers |-> IF s \in some \ {l} THEN 0 ELSE silence[s]]

(* A server copies the leader's log. *)
Copy(l, s) ==
  /\ s # l /\ s \in Last(l).voters \cup Learners /\ Hear(l, {s})
  /\ log' = [log EXCEPT ![s] = log[l]]
  /\ commit' = [commit EXCEPT ![s] = Max(@, commit[l])]
  /\ readLease' = [readLease EXCEPT ![s] = 0]
  /\ UNCHANGED changes

(* A majority answers a heartbeat, and the leader gets a read lease. An answer counts only from a server that has copied
   two entries: the one with the leader's newest map, and the first one of the leader's term. The second one has removed
   what an earlier leader may have left at the end of the server's log. That could be a map with a shorter timeout. *)
Counts(s, l) == /\ Keeps("has-map") => HasCopied(s, l, MapIndex(l))
                /\ Keeps("has-term") => HasCopied(s, l, FirstOwn(l))
Heartbeat(l, some) ==
  /\ l \in some /\ IsSmallestMajority(some, Last(l).voters) /\ Hear(l, some)
  /\ readLease' = [s \in Servers |->
       IF s # l THEN (IF s \in some THEN 0 ELSE readLease[s])
       ELSE IF \A f \in some : Counts(f, l) THEN Last(l).timeout ELSE readLease[l]]
  /\ UNCHANGED <<log, commit, changes>>

Commit(l) ==
  /\ leads[l]
  /\ \E i \in (commit[l] + 1)..Len(log[l]) :
       /\ log[l][i].term = term[l]
       /\ IsMajority({s \in Servers : term[s] = term[l] /\ HasCopied(s, l, i)}, Last(l).voters)
       /\ commit' = [commit EXCEPT ![l] = i]
  /\ UNCHANGED <<log, term, leads, silence, readLease, changes>>

AddEntry(l, entry) == /\ leads[l] /\ Len(log[l]) < Length
                      /\ log' = [log EXCEPT ![l] = Append(@, [entry EXCEPT !.term = term[l]])]
                      /\ UNCHANGED <<commit, term, leads, silence>>

ChangeMap(l, voters, timeout) ==
  /\ changes < Changes /\ changes' = changes + 1
  /\ voters # Last(l).voters \/ timeout # Last(l).timeout
  /\ l \in voters
  /\ Keeps("one-voter") => Cardinality((voters \ Last(l).voters) \cup (Last(l).voters \ voters)) <= 1
  /\ Keeps("own-term") => IsReady(l)
  /\ Keeps("one-at-a-time") => MapIndex(l) <= commit[l]
  /\ AddEntry(l, [Last(l) EXCEPT !.voters = voters, !.timeout = timeout])
  /\ readLease' = [readLease EXCEPT ![l] = IF Keeps("new-lease") THEN 0 ELSE @]

(* The owner renews its lease, or another server takes over the session when that lease has expired. A server that is
   removed keeps the session until then. *)
Own(l, n) ==
  LET old == Last(l) IN
  /\ IsReady(l) /\ n \in Owners /\ n \in old.voters
  /\ \/ n = old.owner
     \/ old.cluster = 0
     \/ ~Keeps("removed-waits") /\ old.owner \notin old.voters
  /\ AddEntry(l, [old EXCEPT !.owner = n, !.cluster = old.timeout,
                             !.holder = IF Keeps("same-length") THEN old.timeout ELSE Longest])
  /\ UNCHANGED <<readLease, changes>>

Next == \/ Tick
        \/ \E s \in Restarts : Restart(s)
        \/ \E s \in Servers : Commit(s)
        \/ \E c \in Servers, some \in SUBSET Servers : Elect(c, some) \/ Heartbeat(c, some)
        \/ \E l, s \in Servers : Copy(l, s) \/ Own(l, s)
        \/ \E l \in Servers, voters \in VoterSets, timeout \in Timeouts : ChangeMap(l, voters, timeout)
Spec == Init /\ [][Next]_vars

Symmetry == Permutations(Alike)
================================================================================
