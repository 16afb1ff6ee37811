"""A stateful Quix Streams application: `quix_counter.py STATE_DIR`. KAFKA holds its address and credentials as JSON."""

import json
import os
import sys
from typing import Any

from quixstreams import Application, State
from quixstreams.kafka.configuration import ConnectionConfig


def count(click: dict[str, Any], state: State) -> dict[str, Any]:
    total = state.get("total", 0) + 1
    state.set("total", total)
    return click | {"total": total}


login = ConnectionConfig.from_librdkafka_dict(json.loads(os.environ["KAFKA"]))
app = Application(login, consumer_group="counter", auto_offset_reset="earliest", state_dir=sys.argv[1])
app.dataframe(app.topic("clicks")).apply(count, stateful=True).to_topic(app.topic("totals"))
app.run()
