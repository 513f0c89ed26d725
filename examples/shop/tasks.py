"""The periodic work: a Celery application, for both the worker and beat."""

from celery import Celery
from services import DATA, http

QUEUE = DATA / "queue"
QUEUE.mkdir(exist_ok=True)

app = Celery("tasks", broker="filesystem://localhost")
app.conf.broker_transport_options = {
    "data_folder_in": QUEUE,
    "data_folder_out": QUEUE,
    "control_folder": DATA / "control",
}
app.conf.beat_schedule_filename = str(DATA / "schedule")
app.conf.beat_schedule = {"refill": {"task": "tasks.refill", "schedule": 2.0}}


@app.task
def refill() -> None:
    http.post("http://stock/refills", timeout=30).raise_for_status()
