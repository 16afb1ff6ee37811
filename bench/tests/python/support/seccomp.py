"""Compiles the container seccomp profile with libseccomp, as container runtimes do."""

import ctypes
import json
import os

from support.processes import ROOT

ALLOW, ERRNO, MASKED_EQ = 0x7FFF0000, 0x00050000, 7


class Comparison(ctypes.Structure):
    _fields_ = [("index", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


def compile_profile():
    """Returns a descriptor that holds the BPF program, for `bwrap --seccomp`."""
    profile = json.loads((ROOT / "docs/deploy/seccomp.json").read_text())
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
    context = ctypes.c_void_p(library.seccomp_init(ERRNO | profile["defaultErrnoRet"]))
    for rule in profile["syscalls"]:
        arguments = rule.get("args", [])
        assert rule["action"] == "SCMP_ACT_ALLOW" and all(each["op"] == "SCMP_CMP_MASKED_EQ" for each in arguments)
        tests = [Comparison(each["index"], MASKED_EQ, each["value"], each["valueTwo"]) for each in arguments]
        for name in rule["names"]:
            number = library.seccomp_syscall_resolve_name(name.encode())
            array = (Comparison * len(tests))(*tests)
            assert library.seccomp_rule_add_array(context, ALLOW, number, len(tests), array) == 0, name
    program = os.memfd_create("seccomp")
    assert library.seccomp_export_bpf(context, program) == 0
    library.seccomp_release(context)
    os.lseek(program, 0, os.SEEK_SET)
    return program
