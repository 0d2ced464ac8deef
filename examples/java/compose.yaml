# The broker that Spring Boot starts with the application: docs/guides/spring-boot.md.
services:
  broker:
    image: warren:rabbitmq
    # Spring Boot recognises a broker by the name of RabbitMQ's image, or else by this label.
    labels:
      org.springframework.boot.service-connection: rabbitmq
    environment:
      RABBITMQ_DEFAULT_USER: shop
      RABBITMQ_DEFAULT_PASS: choose-one
    ports:
      - 127.0.0.1::5672
      - 127.0.0.1:15672:15672
