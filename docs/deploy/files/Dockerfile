# Copy the coordinator's constraints.txt into a clone of the coordinator's commit, and run there:
#   docker build -t fedlocal -f docs/deploy/files/Dockerfile .
# The first line of constraints.txt names the version of Python.
ARG PYTHON=3.14
FROM python:${PYTHON}-slim
ARG EXTRAS=tables,privacy
# "cpu" installs torch without CUDA.
ARG TORCH_BACKEND=
RUN pip install --no-cache-dir uv
WORKDIR /opt/fedlocal
# .dockerignore admits only the source code and constraints.txt.
COPY . .
RUN uv venv && uv pip install --no-cache --compile-bytecode --constraint constraints.txt \
    ${TORCH_BACKEND:+--torch-backend=$TORCH_BACKEND} ".[$EXTRAS]"
RUN useradd --uid 10001 --create-home --home-dir /var/lib/fedlocal fedlocal
USER 10001
WORKDIR /var/lib/fedlocal
ENV PATH=/opt/fedlocal/.venv/bin:$PATH PYTHONUNBUFFERED=1
ENTRYPOINT ["fedlocal-deploy"]
