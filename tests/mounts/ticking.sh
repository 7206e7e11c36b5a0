#!/bin/bash
# A rank that needs neither Python nor shared storage. It prints while the file `talk` exists.
for ((step = 0; ; step++)); do
    [ ! -e talk ] || echo "node $NODE is in step $step"
    echo "$$ $step $RANK" >> "ticks$NODE"
    sleep 0.5
done
