-------------------------------- MODULE Release --------------------------------
(* Can two processes own one session at the same instant, if its owner only releases it and another node takes it?

   The model follows one life of one session. It relies on `Ownership.tla` for leases: a process stops acting before
   the machine regards its lease as expired, and it has applied the whole log when it gets a lease. So it needs no clock.

   A process that takes no step is paused. A crash is a pause that never ends, because a kernel, a worker or a promise
   may go on serving until the lease expires. A response never leaves the network, so it can arrive late or twice. An
   operation can be committed at any time after it was proposed, whether or not its caller still waits.

   Keeps("x") marks the place where the code keeps rule "x". With LeftOut = "x" the model breaks that rule, and then TLC
   must find a violation. *)

(* The rules, each with the code that implements it. The run release-without-x leaves out the rule "x".
   Without one of these there are two owners:

   "stop"           The owner stops acting before it responds.
                      Releaser.release in raftstore/node/serving/releaser.py
   "close"          A release is open until the owner's replica shows a later version. No timer and no withdrawal closes
                    it. They only make the owner propose `keep`, which raises the version.
                      HandOvers._look in raftstore/node/moves/hand_over.py
   "version"        The machine accepts a release only for its version.
                      _taker in raftstore/ownership/transitions.py
   "incarnation"    The machine accepts a release only from the owner's current process. Any process may respond here,
                    so the machine's check must suffice.
                      _taker
   "fence"          The leases of the owner's older processes must have ended.
                      succession in raftstore/ownership/transitions.py

   Without one of these a client is harmed:

   "hold"           The owner proposes no binding while its release is open.
                      Departures.why_refused in raftstore/node/serving/departures.py
   "wait"           A process leaves only when its release is closed.
                      Shutdown._give_up_all in raftstore/node/shutdown.py
   "in-hand"        A taker sends the last value that it has got with any later `take` of that version.
                      Fetch.in_hand in raftstore/node/calls/fetch.py
   "save"           `keep` saves the last value.
                      HandOvers._keep in raftstore/node/moves/hand_over.py
   "purpose"        A release for an `end` goes only to another `end`.
                      _why_not_shared in raftstore/node/moves/hand_over.py
   "seen"           A reconnect loses if a proof was spent since its `get`.
                      Reconnect._check_race in raftstore/node/handles/reconnect.py
   "epoch"          Each binding for a new handle raises the epoch.
                      _reconnect in raftstore/ownership/transitions.py *)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS Nodes,      \* The first process of each node has joined the cluster.
          Restarts,   \* These nodes may get a second process, whether the first one is dead or not.
          Lapses,     \* The leases of these nodes may expire, and their processes may leave.
          Versions,   \* the last version that the session can reach
          Purposes,   \* what other nodes ask for: "take", "end", or both. The machine checks `replace` like `end`.
          LeftOut     \* the rule that is left out, or ""

VARIABLES history,    \* the session at each version so far
          newest,     \* the current process of each node, as the machine knows it
          responses,  \* the releases of the current version that were sent to other processes
          harm,       \* what has gone wrong for a client, or ""
          \* For each process:
          life,       \* "none" before it starts, "runs", or "left"
          leased,     \* whether its lease is valid
          applied,    \* the version that its replica shows
          held,       \* the epoch under which the session is in the owned set, or 0 if it is not there
          open,       \* its open release, or None
          binding,    \* the version that its own undecided binding expects, or 0
          read        \* the spent proofs that its program's `get` has shown, or -1 if it has no call

vars == <<history, newest, responses, harm, life, leased, applied, held, open, binding, read>>

Keeps(rule) == rule # LeftOut
Processes == (Nodes \X {1}) \cup (Restarts \X {2})
First == CHOOSE n \in Nodes : Restarts = {} \/ n \in Restarts
None == [version |-> 0, purpose |-> "", value |-> 0]
Version == Len(history)
Session == history[Version]
Seen(p) == history[applied[p]]
Harm(happens, what) == harm' = IF happens /\ harm = "" THEN what ELSE harm

---------------------------------------------------------------------------------
(* Invariants. *)

Owns(p) == held[p] > 0 /\ leased[p]
NeverTwo == Cardinality({p \in Processes : Owns(p)}) <= 1
(* That is also the promise of `end`. *)
NoneAfterTheEnd == Session.ended => \A p \in Processes : ~Owns(p)
(* Where a rule against two owners is left out, TLC is to find two owners, and not some lesser harm first. *)
NoHarm == harm = "" \/ LeftOut \in {"stop", "close", "version", "incarnation", "fence"}

Init ==
  /\ history = <<[process |-> <<First, 1>>, epoch |-> 1, proofs |-> 0, value |-> 0, ended |-> FALSE]>>
  /\ newest = [n \in Nodes |-> 1]
  /\ responses = {}
  /\ harm = ""
  /\ life = [p \in Processes |-> IF p[2] = 1 THEN "runs" ELSE "none"]
  /\ leased = [p \in Processes |-> p[2] = 1]
  /\ applied = [p \in Processes |-> 1]
  /\ held = [p \in Processes |-> IF p = <<First, 1>> THEN 1 ELSE 0]
  /\ open = [p \in Processes |-> None]
  /\ binding = [p \in Processes |-> 0]
  /\ read = [p \in Processes |-> -1]

---------------------------------------------------------------------------------
(* The machine. An operation that it refuses changes nothing, so the model leaves those out. *)

Owner == Session.process[1]
IsCurrent(p) == newest[p[1]] = p[2]
MayChange(p) == IsCurrent(p) /\ leased[p] /\ ~Session.ended /\ Version < Versions
IsLost(n) == \A p \in Processes : p[1] = n => ~leased[p]
(* The process that has bound the session is the owner's current one, or the older ones have no lease. *)
HasSucceeded == \/ IsCurrent(Session.process)
                \/ \A p \in Processes : p[1] = Owner /\ p[2] < newest[Owner] => ~leased[p]
IsOwner(p) == p[1] = Owner /\ HasSucceeded

Commit(session) == /\ history' = Append(history, session)
                   /\ responses' = IF Keeps("version") THEN {} ELSE responses   \* The machine would refuse them.

Bound(p, value) ==
  [Session EXCEPT !.process = p, !.value = IF value > 0 THEN value ELSE @,
                  !.epoch = IF p[1] # Owner \/ Keeps("epoch") THEN @ + 1 ELSE @]

---------------------------------------------------------------------------------
(* The owner. The last value of a handle is named by its epoch. *)

Release(p, purpose) ==
  /\ life[p] = "runs" /\ open[p] = None /\ Seen(p).process[1] = p[1] /\ ~Seen(p).ended
  /\ open' = [open EXCEPT ![p] = [version |-> applied[p], purpose |-> purpose, value |-> held[p]]]
  /\ held' = IF Keeps("stop") THEN [held EXCEPT ![p] = 0] ELSE held
  /\ UNCHANGED <<history, newest, responses, harm, life, leased, applied, binding, read>>

(* Any number of nodes get the same release. A process that has not started would get nothing from it. *)
Respond(p, taker, purpose) ==
  /\ life[p] = "runs" /\ open[p].version = Version /\ taker[1] # p[1] /\ life[taker] = "runs"
  /\ open[p].purpose = "end" /\ Keeps("purpose") => purpose = "end"
  /\ responses' = responses \cup {[by |-> p, to |-> taker, purpose |-> purpose, release |-> open[p]]}
  /\ UNCHANGED <<history, newest, harm, life, leased, applied, held, open, binding, read>>

(* The owner may propose `keep` at any time: at its deadline, after a withdrawal, or before the TTL expires. *)
Keep(p) ==
  /\ MayChange(p) /\ IsOwner(p) /\ open[p].version = Version
  /\ LET value == IF open[p].value > 0 /\ Keeps("save") THEN open[p].value ELSE Session.value IN
     /\ Commit([Session EXCEPT !.value = value])
     /\ Harm(open[p].value > value, "an abandoned release has lost its last value")
  /\ UNCHANGED <<newest, life, leased, applied, held, open, binding, read>>

Close(p) ==
  /\ life[p] = "runs" /\ open[p] # None
  /\ applied[p] > open[p].version \/ ~Keeps("close")
  /\ open' = [open EXCEPT ![p] = None]
  /\ UNCHANGED <<history, newest, responses, harm, life, leased, applied, held, binding, read>>

(* A process acts for a session that its replica shows as bound to it: for its caller, after a late commit, after a gap
   in its lease, or because a release has closed. *)
Act(p) ==
  /\ life[p] = "runs" /\ open[p] = None /\ held[p] = 0 /\ Seen(p).process = p /\ ~Seen(p).ended
  /\ held' = [held EXCEPT ![p] = Seen(p).epoch]
  /\ UNCHANGED <<history, newest, responses, harm, life, leased, applied, open, binding, read>>

(* The owner binds the session for a new handle. That may be committed after a release has begun. *)
ProposeBinding(p) ==
  /\ life[p] = "runs" /\ Seen(p).process[1] = p[1] /\ applied[p] = Version /\ binding[p] # Version
  /\ open[p] = None \/ ~Keeps("hold")
  /\ binding' = [binding EXCEPT ![p] = Version]
  /\ Harm(open[p].version = Version, "the owner voids its own release")
  /\ UNCHANGED <<history, newest, responses, life, leased, applied, held, open, read>>

CommitBinding(p) ==
  /\ MayChange(p) /\ IsOwner(p) /\ binding[p] = Version
  /\ Commit(Bound(p, 0))
  /\ binding' = [binding EXCEPT ![p] = 0]
  /\ Harm(Bound(p, 0).epoch = Session.epoch, "two handles have one epoch")
  /\ UNCHANGED <<newest, life, leased, applied, held, open, read>>

---------------------------------------------------------------------------------
(* The takers. *)

Get(p) ==
  /\ life[p] = "runs" /\ read[p] = -1 /\ p[1] # Owner /\ "take" \in Purposes
  /\ read' = [read EXCEPT ![p] = Session.proofs]
  /\ UNCHANGED <<history, newest, responses, harm, life, leased, applied, held, open, binding>>

InHand(p) == {r.release.value : r \in {r \in responses : r.to = p /\ r.release.version = Version}}
Highest(values) == CHOOSE v \in values \cup {0} : \A w \in values : w <= v

Take(p, value, isForEnd) ==
  /\ read[p] >= 0 /\ (read[p] = Session.proofs \/ ~Keeps("seen"))
  /\ Commit([Bound(p, value) EXCEPT !.proofs = @ + 1])
  /\ read' = [read EXCEPT ![p] = -1]
  /\ harm' = IF harm # "" THEN harm
             ELSE IF read[p] # Session.proofs THEN "a race has two winners"
             ELSE IF Highest(InHand(p)) > value THEN "a successful call has lost the last value"
             ELSE IF isForEnd THEN "a session lives on after its handle was told that it ends"
             ELSE ""

End == Commit([Session EXCEPT !.ended = TRUE]) /\ UNCHANGED <<read, harm>>

FromLiveOwner(p, r) ==
  /\ MayChange(p) /\ r.to = p /\ p[1] # Owner
  /\ r.release.version = Version \/ ~Keeps("version")
  /\ r.by = <<Owner, newest[Owner]>> \/ ~Keeps("incarnation")
  /\ HasSucceeded \/ ~Keeps("fence")
  /\ IF r.purpose = "end" THEN End ELSE Take(p, Highest(InHand(p)), r.release.purpose = "end")
  /\ UNCHANGED <<newest, life, leased, applied, held, open, binding>>

FromLostOwner(p) ==
  /\ MayChange(p) /\ p[1] # Owner /\ IsLost(Owner)
  /\ \/ "end" \in Purposes /\ End
     \/ Take(p, IF Keeps("in-hand") THEN Highest(InHand(p)) ELSE 0, FALSE)
  /\ UNCHANGED <<newest, life, leased, applied, held, open, binding>>

---------------------------------------------------------------------------------
(* Replicas, leases and processes. *)

Remains(p, session) == IF session.process = p /\ session.epoch = held[p] /\ ~session.ended THEN held[p] ELSE 0

(* A process applies one entry, or gets several at once in a snapshot. *)
Apply(p) ==
  /\ life[p] = "runs"
  /\ \E version \in (applied[p] + 1)..Version :
       /\ applied' = [applied EXCEPT ![p] = version]
       /\ held' = [held EXCEPT ![p] = Remains(p, history[version])]
  /\ UNCHANGED <<history, newest, responses, harm, life, leased, open, binding, read>>

Lapse(p) ==
  /\ leased[p] /\ p[1] \in Lapses
  /\ leased' = [leased EXCEPT ![p] = FALSE]
  /\ held' = [held EXCEPT ![p] = 0]
  /\ UNCHANGED <<history, newest, responses, harm, life, applied, open, binding, read>>

(* A process renews its lease, or joins as the newest process of its node. *)
GetLease(p) ==
  /\ life[p] = "runs" /\ ~leased[p] /\ p[2] >= newest[p[1]] /\ applied[p] = Version
  /\ leased' = [leased EXCEPT ![p] = TRUE]
  /\ newest' = [newest EXCEPT ![p[1]] = p[2]]
  /\ UNCHANGED <<history, responses, harm, life, applied, held, open, binding, read>>

(* With the policy "terminate", that ends the session under a `take` that is on its way. *)
Leave(p) ==
  /\ life[p] = "runs" /\ IsCurrent(p) /\ p[1] \in Lapses
  /\ open[p] = None \/ ~Keeps("wait")
  /\ life' = [life EXCEPT ![p] = "left"]
  /\ leased' = [leased EXCEPT ![p] = FALSE]
  /\ held' = [held EXCEPT ![p] = 0]
  /\ Harm(\E r \in responses : r.by = p /\ r.release.version = Version, "a stop overtakes a take")
  /\ UNCHANGED <<history, newest, responses, applied, open, binding, read>>

Start(p) ==
  /\ life[p] = "none"
  /\ life' = [life EXCEPT ![p] = "runs"]
  /\ UNCHANGED <<history, newest, responses, harm, leased, applied, held, open, binding, read>>

Next == \E p \in Processes :
          \/ \E purpose \in Purposes : Release(p, purpose) \/ \E taker \in Processes : Respond(p, taker, purpose)
          \/ Keep(p) \/ Close(p) \/ Act(p) \/ ProposeBinding(p) \/ CommitBinding(p)
          \/ Get(p) \/ FromLostOwner(p) \/ \E r \in responses : FromLiveOwner(p, r)
          \/ Apply(p) \/ Lapse(p) \/ GetLease(p) \/ Leave(p) \/ Start(p)
Spec == Init /\ [][Next]_vars
================================================================================
