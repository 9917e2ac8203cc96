# An image with the `headwater` program. Build it at the root of the repository:
#
#   docker build --file examples/kubernetes/Dockerfile --tag registry.example/headwater .

FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --release --features cli,tls --bin headwater

FROM debian:bookworm-slim
COPY --from=build /source/target/release/headwater /usr/local/bin/headwater
# A new Docker volume inherits the owner of this directory.
RUN install -d -o 10001 -g 10001 /var/lib/headwater
USER 10001:10001
ENTRYPOINT ["headwater"]
