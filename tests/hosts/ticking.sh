#!/bin/bash
# A rank that needs neither Python nor shared storage. It prints while the file `talk` exists.
read -r pid _ < "${MACHINE_PROC:-/proc}/self/stat"
for ((step = 0; ; step++)); do
    [ ! -e talk ] || echo "node $NODE is in step $step"
    echo "$pid $step $RANK" >> "ticks$NODE"
    sleep 0.5
done
