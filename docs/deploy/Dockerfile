# Build from the repository's root: docker build -f docs/deploy/Dockerfile -t felix:0.2.0 .
FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3
WORKDIR /src
COPY . .
RUN make deb

FROM debian:bookworm-slim
COPY --from=build /src/target/deb/*.deb /tmp/
# A fixed id lets volumes outlive the image, and lets Kubernetes verify that the user is not root.
RUN groupadd --gid 10001 felix && useradd --uid 10001 --gid felix --home-dir /var/lib/felix felix
RUN apt-get update && apt-get install -y /tmp/*.deb && rm -rf /tmp/*.deb /var/lib/apt/lists/*
# OpenShift runs images with an arbitrary user id in group 0.
RUN chgrp 0 /var/lib/felix && chmod 770 /var/lib/felix
USER 10001:10001
ENV HOME=/var/lib/felix
WORKDIR /var/lib/felix
VOLUME /var/lib/felix
EXPOSE 5000/udp 5001/udp 8443 8444
CMD ["felix-broker"]
