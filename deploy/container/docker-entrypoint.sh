#!/bin/sh
# The entry point of the image warren:rabbitmq. Scripts for RabbitMQ's image call it by this name. Warren's
# rabbitmq-server prepares the data directory and changes the user itself.
# A first word that is no program, such as `demo`, is a command of warren.
command -v "$1" >/dev/null || set -- warren "$@"
exec "$@"
