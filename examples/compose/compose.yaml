# A web server, two workers, PostgreSQL, the broker and its certificate authority (CA).
# docs/operations/containers.md explains how to deploy, operate, back up and restore them.
name: shop

x-source: &source ../.. # CipherMQ's repository. Change this path if you move the example

x-confined: &confined
  init: true # forwards signals, and collects the child processes that a job leaves behind
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging: {driver: local} # Docker's default driver never rotates a log

x-ciphermq: &ciphermq
  <<: *confined
  build: {context: *source, dockerfile: deploy/Containerfile}

x-application: &application
  <<: *confined
  build:
    context: app
    dockerfile: Containerfile
    additional_contexts: {ciphermq: *source}
  user: "7445:7445"
  environment:
    CIPHERMQ_IDENTITY: /var/lib/shop/identity
    DATABASE_URL: postgresql://shop@db:5432/shop
    PGPASSWORD: ${SHOP_PASSWORD:?run ./make-secrets first}
  # The web server never connects to the broker. It shares the workers' volume, where the workers
  # renew the certificate and delete old sealing keys.
  volumes: [shop:/var/lib/shop]

x-probe: &probe {interval: 30s, timeout: 10s, start_period: 2m}

services:
  web:
    <<: *application
    command: uvicorn shop:app --host 0.0.0.0 --port 8000 --timeout-graceful-shutdown 20
    stop_grace_period: 30s
    healthcheck:
      <<: *probe
      test: [CMD, python, health_check.py, "8000"]
    ports: ["127.0.0.1:8000:8000"] # for a reverse proxy, which adds TLS and a login
    networks: [default, database]
    depends_on:
      setup: {condition: service_completed_successfully}
      db: {condition: service_healthy}

  worker:
    <<: *application
    command: ciphermq run shop --http 0.0.0.0:9464
    deploy: {replicas: 2}
    # The longest handler's timeout (20 s), 10 s for a broker that is down, and 20 s for the
    # application's own tasks and threads.
    stop_grace_period: 60s
    healthcheck:
      <<: *probe
      test: [CMD, python, health_check.py, "9464"]
    networks: [default, database, queue]
    depends_on:
      broker: {condition: service_started}
      db: {condition: service_healthy}

  broker: # its command and its health check come from the image
    <<: *ciphermq
    user: "7443:7443"
    environment: {CIPHERMQ_HTTP__ADDRESS: "0.0.0.0:7480"}
    volumes: [broker:/var/lib/ciphermq]
    stop_grace_period: 30s # clients get 10 s to finish, and then the journal is closed
    networks: [queue]
    depends_on:
      setup: {condition: service_completed_successfully}

  ca: # renews the certificates, and has the administrator's identity for the operator's commands
    <<: *ciphermq
    command: sh /scripts/renew.sh
    user: "7444:7444"
    environment:
      CIPHERMQ_PASSPHRASE_COMMAND: cat /run/secrets/ca_passphrase
      CIPHERMQ_IDENTITY_PASSPHRASE_COMMAND: cat /run/secrets/ca_passphrase
    secrets: [ca_passphrase]
    volumes: [ca:/var/lib/ciphermq, ./scripts:/scripts:ro]
    healthcheck:
      <<: *probe
      test: find /tmp/renewed -mmin -180 | grep -q .
    networks: [queue]
    depends_on:
      # After a week without power, the broker becomes healthy only once the CA has reached it.
      broker: {condition: service_started}

  setup: # fills the volumes at the first start, and exits. Only this container runs as root
    <<: *ciphermq
    entrypoint: sh /scripts/volumes.sh
    command: create
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    restart: "no"
    environment:
      CIPHERMQ_PASSPHRASE_COMMAND: cat /run/secrets/ca_passphrase
      CIPHERMQ_IDENTITY_PASSPHRASE_COMMAND: cat /run/secrets/ca_passphrase
    secrets: [ca_passphrase]
    volumes: [ca:/var/lib/ciphermq, broker:/volumes/broker, shop:/volumes/shop, ./scripts:/scripts:ro]
    healthcheck: {disable: true}
    network_mode: none

  db:
    image: postgres:17
    restart: unless-stopped
    logging: {driver: local}
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?run ./make-secrets first}
      SHOP_PASSWORD: ${SHOP_PASSWORD:?run ./make-secrets first}
    volumes:
      - db:/var/lib/postgresql/data
      - ./scripts/database.sql:/docker-entrypoint-initdb.d/database.sql:ro
    shm_size: 256mb
    stop_grace_period: 60s
    healthcheck:
      <<: *probe
      # While the image makes the database, a temporary server listens on the Unix socket only.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, postgres]
    networks: [database]

networks:
  database: {internal: true}
  queue: {internal: true}

secrets:
  ca_passphrase: {file: secrets/ca.passphrase}

volumes: {broker: {}, ca: {}, db: {}, shop: {}}
