"""The files that a container of Kubernetes sees on cgroup v2, in a folder."""

MIB = 1 << 20
GIB = 1 << 30


class Container:
    """It uses 100 GiB, on a host with 1,000 GiB."""

    def __init__(self, root, limit=200 * GIB):
        self.root = root
        self._limit = limit
        self.write("proc/self/cgroup", "0::/")
        self.set("oom.group", 1)
        self.set("max", limit or "max")
        self.set("swap.max", 0)
        self.set("swap.current", 0)
        self.use(100 * GIB)
        self.host()

    def use(self, anon, *, files=0, slab=0, scanned=0):
        stat = {"anon": anon, "active_file": files // 2, "inactive_file": files - files // 2}
        stat |= {"slab_reclaimable": slab, "pgscan": scanned}
        self.set("stat", "\n".join(f"{name} {value}" for name, value in stat.items()))
        self.set("current", anon + files + slab)

    def leave(self, room):
        self.use(self._limit - room)

    def host(self, available=800 * GIB, swap=0, huge=0):
        sizes = {"MemTotal": 1000 * GIB, "MemAvailable": available}
        sizes |= {"SwapFree": swap, "Hugetlb": huge}
        self.write("proc/meminfo", "\n".join(f"{it}: {n >> 10} kB" for it, n in sizes.items()))

    def set(self, name, value):
        self.write(f"sys/fs/cgroup/memory.{name}", value)

    def write(self, path, text):
        new = self.root / f"{path}.new"
        new.parent.mkdir(parents=True, exist_ok=True)
        new.write_text(f"{text}\n")
        new.replace(self.root / path)
