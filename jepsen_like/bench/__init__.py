"""The benchmark: compares raftstore with other systems and with the machine's limits, all in one run.

plan                     what is measured, and in which order
peers/                   how the three nodes of each system are started, counted and stopped
targets/                 one transition and one read on each system, as performed by a caller
host, load, ring         the process with the callers, the callers, and the way of roaming clients from node to node
caller_process           that process as the benchmark sees it
limits                   how fast the disk, the loopback network and the serializer of this machine are
trials/                  what a comparison does not show: outages, storms, idle nodes, many sessions, gateways
run, parts               the rounds of the comparison, and all parts of a run in order
calls                    the rows of the first table: the calls that the README teaches
results, findings, plot  the tables of the comparison and of the trials, and the plot
histogram, processes     how latencies are counted, and process resource usage
command                  the command line
"""
