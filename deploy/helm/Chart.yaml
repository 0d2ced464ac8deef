apiVersion: v2
name: warren
description: A cluster of Warren, an AMQP 0-9-1 message broker
# The version of Cargo.toml, and the default tag of the image.
version: 0.2.0
kubeVersion: ">=1.25.0-0"
