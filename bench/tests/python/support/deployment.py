"""A production cluster on loopback, set up with `felix init` as an operator would."""

import contextlib
import json
import os
import shutil
import ssl
import subprocess

from support.ports import free_block
from support.processes import QUICK_GROUPS, Server, http, program, start


class Deployment(contextlib.AbstractContextManager):
    """Tenant `main` with an admin context. No server runs until `ctrl` or `broker` starts one."""

    def __init__(self, directory, *init_flags):
        self.directory, self.files, self.servers = directory, directory / "cluster", []
        self.env = {"HOME": str(directory), "XDG_CONFIG_HOME": ""}
        self.server_env = {}
        port = free_block(6)
        self.url = f"https://127.0.0.1:{port}"
        self.run("init", self.files, f"--port={port}", f"--broker-port={port + 3}", *init_flags)
        self._tls = ssl.create_default_context(cafile=self.files / "controlplane-ca.pem")

    def __exit__(self, *_):
        for server in reversed(self.servers):
            server.kill()
        shutil.rmtree(self.files)

    def server(self, binary, name, *flags):
        """A server that has not started yet."""
        arguments = [program(binary), "--shutdown-predrain-ms=0", *flags]
        self.servers.append(Server(self.directory, name, arguments, QUICK_GROUPS | self.server_env))
        return self.servers[-1]

    def ctrl(self, *flags):
        return self.server("felix-ctrl", "ctrl", f"--config={self.files / 'ctrl.toml'}", *flags).start()

    def broker(self, *flags, name="broker-1", cores="0"):
        """Starts the broker that `felix init` configured, or invites and starts another one."""
        own = [f"--config={self.files / 'broker.toml'}"]
        if name != "broker-1":
            (self.files / f"{name}.token").write_text(self.run("node", "invite", name).stdout)
            port = free_block()
            own = [f"--join-token-file={self.files / name}.token", f"--data-dir={self.files / name}"]
            own += [f"--{kind}-bind=127.0.0.1:{port + at}" for at, kind in enumerate(["quic", "peer", "metrics"])]
        own += [f"--cores={cores}", "--pin=false", "--spin-us=0"]
        return self.server("felix-broker", name, *own, *flags).start()

    def spawn(self, *arguments, env=()):
        """Starts a `felix` command with text pipes."""
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        command = [program("felix"), *map(str, arguments)]
        return start(command, os.devnull, env=self.env | dict(env), cwd=self.directory, text=True, **pipes)

    def run(self, *arguments, stdin="", env=(), check=True):
        process = self.spawn(*arguments, env=env)
        stdout, stderr = process.communicate(stdin, 120)
        assert not check or process.returncode == 0, (arguments, stderr, stdout[-2000:])
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def json(self, *arguments, **more):
        return json.loads(self.run(*arguments, "--output=json", **more).stdout)

    def http(self, method, path, body=None, token=None, url=None):
        """Returns the status and the JSON body, if there is one."""
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return http(method, (url or self.url) + path, body, headers, self._tls)

    def admin_token(self, audience="felix-controlplane", url=None):
        body = {"refresh_token": (self.files / "admin.key").read_text().strip(), "audience": audience}
        status, issued = self.http("POST", "/v1/tenants/main/token/refresh", body, url=url)
        assert status == 200, issued
        return issued["felix_token"]
