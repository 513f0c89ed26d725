FROM python:3.14-slim
# The build context is the root of this repository. The extra cli has the command artemis.
COPY . /source
RUN pip install --no-cache-dir "/source[cli]" gunicorn
WORKDIR /app
COPY examples/containers/*.py ./
USER 10001
ENV HOME=/tmp PYTHONUNBUFFERED=1
# A JSON array, so that no shell stands between Docker's SIGTERM and artemis run.
CMD ["artemis", "run", "orders", "--port", "8000", "--", "gunicorn", "--bind", "0.0.0.0:8000", "web:app"]
