"""Prints a fact for each route of the HTTP API. It starts vpn-1 of the local cluster.conf, and exits before serving."""

import json
import os
import runpy
import sys

from aiohttp import web


def print_routes(application):
    facts = [("route", f"{route.method} {route.resource.canonical}") for route in application.router.routes()]
    print(json.dumps(facts), flush=True)
    os._exit(0)


web.Application.freeze = print_routes  # aiohttp calls this when the node has registered all its routes.
sys.argv = ["raftstore", "run", "--node", "vpn-1", "--debug-faults"]
runpy.run_module("raftstore", run_name="__main__")
