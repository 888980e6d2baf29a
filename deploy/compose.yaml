# A web process, two workers and PostgreSQL. See docs/how-to/deployment/deploy.md#docker-compose.
name: mysite

x-mysite: &mysite
  build: {context: .., dockerfile: deploy/Containerfile}
  environment:
    SECRET_KEY: ${SECRET_KEY:?set it to a random string}
    POSTGRES_HOST: postgres
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it to a random string}
  restart: unless-stopped
  depends_on:
    migrate: {condition: service_completed_successfully}

services:
  web:
    <<: *mysite
    command: [gunicorn, mysite.wsgi, "--bind=0.0.0.0:8000"]
    ports: ["127.0.0.1:8000:8000"] # The example has no login, so only this machine may reach it.

  worker:
    <<: *mysite
    command: [celery, -A, mysite, worker, --concurrency=4]
    deploy: {replicas: 2}
    stop_grace_period: 60s # Longer than the longest task.

  migrate:
    <<: *mysite
    command: [python, manage.py, migrate]
    restart: "no"
    depends_on:
      postgres: {condition: service_healthy}

  postgres:
    image: postgres:17
    environment:
      POSTGRES_USER: mysite
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it to a random string}
    restart: unless-stopped
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck:
      # Over TCP, because the server that initializes the database listens only on its socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=mysite]
      interval: 2s
      retries: 30

volumes:
  database:
