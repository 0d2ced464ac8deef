"""A Celery application with one task. Started as a program, it calls the task and prints the result."""

import os

from celery import Celery

app = Celery("tasks", broker=os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"), backend="rpc://")
app.conf.update(
    broker_transport_options={"confirm_publish": True},  # delay() returns when the broker has stored the task
    task_acks_late=True,  # the task of a worker that is killed goes to another one
)


@app.task(name="add")
def add(one, other):
    return one + other


if __name__ == "__main__":
    print(f"2 + 3 = {add.delay(2, 3).get(timeout=60)}")
