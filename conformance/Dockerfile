# The conformance suite for a manifest in the folder that is mounted at /work; docs/conformance.md says how it is run.
#     docker build -t conformance -f conformance/Dockerfile .
#     docker run --rm --privileged -v "$PWD:/work" conformance mine.toml
ARG PYTHON=docker.io/library/python:3.15-slim
FROM ${PYTHON}
COPY . /suite
RUN pip install --no-cache-dir '/suite[spec]' && rm -rf /suite
WORKDIR /work
ENTRYPOINT ["gpustack-delivery", "conformance"]
