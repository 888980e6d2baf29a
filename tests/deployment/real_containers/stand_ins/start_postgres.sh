#!/bin/sh
# Does as much of the official image's entry point as deploy/compose.yaml uses.
set -eu
DATA=/var/lib/postgresql/data
AS_POSTGRES="setpriv --reuid=postgres --regid=postgres --clear-groups"

install -d -m 700 -o postgres $DATA /run/postgresql
if [ ! -s $DATA/PG_VERSION ]; then
  echo "$POSTGRES_PASSWORD" >/run/password
  $AS_POSTGRES initdb -D $DATA --username="$POSTGRES_USER" --pwfile=/run/password --no-sync \
    --auth-local=trust --auth-host=scram-sha-256
  echo "CREATE DATABASE $POSTGRES_USER" | $AS_POSTGRES postgres --single -D $DATA postgres
  echo "host all all all scram-sha-256" >>$DATA/pg_hba.conf
fi
exec $AS_POSTGRES postgres -D $DATA -c listen_addresses='*'
