# Three brokers and their control plane on one host. See docs/operate/containers.md.
name: felix

x-felix: &felix
  image: ${FELIX_IMAGE:-felix:0.2.0}
  # The default profile blocks io_uring. For full speed under Docker, enable this line; Podman's API rejects it.
  # security_opt: ["seccomp=./seccomp.json"]
  cap_drop: [ALL]
  read_only: true

x-broker: &broker
  <<: *felix
  restart: unless-stopped
  stop_grace_period: 90s
  # A broker derives its number of cores and its memory budget from these limits.
  cpus: 1
  mem_limit: 2g
  depends_on:
    invite: {condition: service_completed_successfully}
  command:
    - bash
    - -c
    - >-
      exec felix-broker --data-dir /var/lib/felix/broker --join-token-file /var/tmp/$$HOSTNAME.token
      --client-advertise-addr $$HOSTNAME:5000 --metrics-bind ${FELIX_METRICS_IP:-127.0.0.1}:5002

services:
  ctrl:
    <<: *felix
    restart: unless-stopped
    stop_grace_period: 90s
    volumes: ["ctrl:/var/lib/felix"]
    command:
      - bash
      - -ec
      - |
        [ -e cluster/ctrl.toml ] || felix init cluster --host ctrl
        felix context add main --brokers broker-1,broker-2,broker-3
        exec felix-ctrl --config cluster/ctrl.toml --metrics-bind ${FELIX_METRICS_IP:-127.0.0.1}:8445

  # Writes new join tokens, and exits. Only a broker with an empty volume uses its token.
  invite:
    <<: *felix
    depends_on: [ctrl]
    volumes: ["ctrl:/var/lib/felix", "tokens:/var/tmp"]
    command:
      - bash
      - -ec
      - |
        until felix node ls; do [ $$SECONDS -lt 120 ]; sleep 1; done
        umask 077
        for name in broker-1 broker-2 broker-3; do felix node invite $$name > /var/tmp/$$name.token; done

  broker-1:
    <<: *broker
    hostname: broker-1
    volumes: ["broker-1:/var/lib/felix", "tokens:/var/tmp:ro"]
  broker-2:
    <<: *broker
    hostname: broker-2
    volumes: ["broker-2:/var/lib/felix", "tokens:/var/tmp:ro"]
  broker-3:
    <<: *broker
    hostname: broker-3
    volumes: ["broker-3:/var/lib/felix", "tokens:/var/tmp:ro"]

volumes: {ctrl: {}, tokens: {}, broker-1: {}, broker-2: {}, broker-3: {}}
