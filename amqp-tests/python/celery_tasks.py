"""The Celery application of test_findings.py and test_rate_limits.py."""

import os
import time

from celery import Celery

app = Celery(broker=os.environ.get("CELERY_TEST_URL"), backend="rpc://")
app.conf.update(task_send_sent_event=True, worker_send_task_events=True)


@app.task(name="add")
def add(one, other):
    time.sleep(0.02)
    return one + other


@app.task(name="stamp", ignore_result=True)
def stamp(path):
    with open(path, "a") as file:
        print(time.monotonic(), os.getpid(), file=file)


if __name__ == "__main__":
    # A worker keeps this task unacknowledged while it runs the others.
    add.apply_async((0, 0), countdown=600)
    while True:
        assert add.delay(1, 2).get(timeout=60) == 3
        print("done", flush=True)
        time.sleep(0.2)
