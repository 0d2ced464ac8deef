# One node of Warren. `docker compose up --build` starts it; the web UI is then at http://localhost:15672.
# docs/guides/containers.md explains this file, the one for three nodes, and how to replace RabbitMQ in your own.
services:
  warren:
    build: .
    image: warren
    environment:
      # The first start creates this user. Change the password before you publish the ports to other machines.
      WARREN_SECURITY__DEFAULT_USER: admin
      WARREN_SECURITY__DEFAULT_PASSWORD: change-me
    ports:
      - 127.0.0.1:5672:5672
      - 127.0.0.1:15672:15672
    volumes:
      - data:/var/lib/warren
    stop_grace_period: 1m
    restart: unless-stopped

volumes:
  data:
