#!/bin/sh
# Creates etcd's roles and users for the job run1, whose store.prefix is /run1. etcdctl asks for each
# user's password. docs/security.md has the job's settings.

# This role can run the job.
etcdctl role add run1
etcdctl role grant-permission run1 readwrite /run1/ --prefix

# This one allows only `everstep status`.
etcdctl role add run1-status
etcdctl role grant-permission run1-status read /run1/everstep/ --prefix

# This one also allows `drain`, `scale` and `stop`. It cannot release the job's name in etcd, or stop
# a job whose controllers are down.
etcdctl role add run1-stop
etcdctl role grant-permission run1-stop read /run1/everstep/ --prefix
etcdctl role grant-permission run1-stop readwrite /run1/everstep/run1/requests/ --prefix

etcdctl user add trainer
etcdctl user grant-role trainer run1
etcdctl user add watcher
etcdctl user grant-role watcher run1-status
etcdctl user add operator
etcdctl user grant-role operator run1-stop

# Once per etcd cluster
etcdctl user add root
etcdctl user grant-role root root
etcdctl auth enable
