# The default rules that decide how everstep reacts to each hardware error. To override rules, set
# health.policy to a file in this format. Each rule in that file replaces the whole rule with the
# same key here. See docs/recovery.md#hardware-errors-xid-ecc-and-nvlink for their effects.
#
# Fields of a rule:
#   name       The description of the error in reports.
#   severity   transient: the error is only counted.
#              degraded: the GPU's work moves to a spare, if there is one.
#              fatal: the GPU is removed at once.
#   scope      The extent of the error: process, device (one GPU), link (of one GPU), node, domain
#              (all GPUs of the node, which share a switch) or workload (a program error, for which
#              no GPU is blamed if most GPUs of the node report it at once).
#   kind       The kind of failure in summary.json: xid, ecc, nvlink, thermal, nic_down, node_lost
#              or host. The default is xid for XIDs and recovery actions, nvlink for SXids, and
#              host for all others.
#   repeats    The number of occurrences on one GPU within a day at which the severity rises to
#              `repeated`. The default is 3, and 0 means never. Reports within 5 s count once.
#   repeated   The severity of a repeated error: degraded (the default) or fatal.
#   ends       The event that ends the problem: quiet (the default), reset (of the GPU) or reboot
#              (of the node). With quiet, a degraded GPU is healthy after an hour without further
#              errors, and a failed GPU may be tested again after a minute.
#   nvidia     The action that NVIDIA's documentation recommends. All other fields are everstep's
#              own decisions.
# Further fields for XIDs, recovery actions and conditions:
#   by_message   If true, the error is fatal when its message says "Fatal".
#   follows      If true, the XID counts only if the GPU has no other error within 5 s, because it
#                is usually a consequence of another error.
#   settled_by   The XIDs that may follow within 1 s, and are then reported instead. If
#                their own repeats never count, those of this error do.
# Further fields for readings:
#   above, below   A value beyond this bound is an error once it has lasted `seconds` (default 0).
#   rises          A counter is an error if it rises by this much within `seconds`, in `windows`
#                  consecutive windows (default 1).

# Source: NVIDIA's XID catalog for Ampere and newer (docs.nvidia.com/deploy/xid-errors), from gpud's
# copy of 2025-10-29. An XID that is not listed here degrades its GPU, and is reported with its text.
xid:
  8: {name: engine idle timeout, severity: transient, scope: workload, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  11: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  13: {name: "kernel fault: illegal instruction or address", severity: transient, scope: workload, repeats: 2, nvidia: "RESTART_APP, then WORKFLOW_XID_13"}
  25: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  31: {name: page fault in a kernel, severity: transient, scope: workload, repeats: 2, nvidia: "RESTART_APP, then WORKFLOW_XID_31"}
  32: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  37: {name: unknown firmware method, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CHECK_APP/CUDA"}
  38: {name: firmware watchdog, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  39: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  40: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  41: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  43: {name: channel reset after an application fault, severity: transient, scope: workload, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  44: {name: fault in a context switch, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  45: {name: channels removed after another error, severity: transient, scope: device, follows: true, repeats: 0, nvidia: "WORKFLOW_XID_45: alone RESTART_FM, else IGNORE"}
  46: {name: GPU stopped processing, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  48: {name: double-bit ECC error, severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: WORKFLOW_XID_48}
  54: {name: auxiliary power not connected, severity: fatal, scope: device, ends: reboot, nvidia: "CHECK_MECHANICALS, then CONTACT_SUPPORT"}
  60: {name: SEC2 engine exception, severity: transient, scope: workload, nvidia: "RESTART_APP, then INVESTIGATE_SW"}
  62: {name: internal microcontroller halted, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  63: {name: "row remapped or page retired, active after a reset", severity: degraded, scope: device, ends: reset, nvidia: IGNORE}
  64: {name: remapping failed, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  66: {name: illegal register access by driver, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then INVESTIGATE_SW"}
  67: {name: illegal access by driver, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  68: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  69: {name: class error in the graphics engine, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  70: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  71: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  72: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  74: {name: NVLink error, severity: degraded, scope: link, repeated: fatal, nvidia: "WORKFLOW_NVLINK_ERR, then CONTACT_SUPPORT"}
  75: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  76: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  77: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  78: {name: vGPU start error, severity: degraded, scope: device, nvidia: UPDATE_SWFW}
  # The driver then stops CUDA on all GPUs of the node, and NCCL cannot start beside a lost GPU.
  79: {name: GPU fell off the bus, severity: fatal, scope: node, ends: reboot, nvidia: "RESTART_BM, then CONTACT_SUPPORT"}
  80: {name: push buffer CRC mismatch, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  82: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  83: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  84: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  85: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  86: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  88: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  89: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  92: {name: many single-bit ECC errors, severity: degraded, scope: device, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  93: {name: InfoROM wear limit, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  # A rank that dies in an NVLS collective causes 94 and 137 on healthy GPUs. Bad memory also shows
  # in 48, 63, 64 or uncorrectable_ecc.
  94: {name: "contained memory error, which affects only this program", severity: transient, scope: workload, repeats: 0, nvidia: "RESTART_APP, then IGNORE"}
  95: {name: "uncontained memory error, which affects all programs on the GPU", severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then IGNORE"}
  96: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  97: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  98: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  99: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  100: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  101: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  102: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  103: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  104: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  105: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  106: {name: SMBPBI test message, severity: transient, scope: device, repeats: 0, nvidia: IGNORE}
  107: {name: SMBPBI test message, severity: transient, scope: device, repeats: 0, nvidia: IGNORE}
  109: {name: context switch timeout, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  110: {name: security fault, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  119: {name: GSP RPC timeout, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  120: {name: GSP error, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  121: {name: "chip-to-chip link error, corrected", severity: degraded, scope: link, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  126: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  127: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  128: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  129: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  130: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  131: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  132: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  133: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  134: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  135: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  136: {name: link training failed, severity: fatal, scope: link, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_LINK_SI"}
  137: {name: "NVLink privilege error, often a peer's fault", severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then XID_137_FLOW"}
  139: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  140: {name: uncorrected ECC error escaped, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  141: {name: CUDA fast path, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  142: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  143: {name: GPU did not initialize, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  # The catalog asks for a reset after nearly all fatal variants of 144 to 150. It ignores the others,
  # or leaves them to the driver's recovery action.
  144: {name: NVLink 5 SAW error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  145: {name: NVLink 5 RLW error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  146: {name: NVLink 5 TLW error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  147: {name: NVLink 5 TREX error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  148: {name: NVLink 5 NVLPW error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  149: {name: NVLink 5 NETIR error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  150: {name: NVLink 5 MSE error, severity: transient, scope: link, repeats: 0, by_message: true, ends: reset, nvidia: WORKFLOW_NVLINK5_ERR}
  151: {name: key rotation error, severity: degraded, scope: node, nvidia: "RESTART_VM, then CONTACT_SUPPORT"}
  152: {name: DLA SMMU error, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  153: {name: DLA timeout, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  154: {name: recovery action changed; see recovery_action, severity: transient, scope: device, repeats: 0, nvidia: XID_154}
  155: {name: "NVLink: software defined", severity: fatal, scope: link, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW_USER"}
  156: {name: "resource retired, active after reset", severity: degraded, scope: device, ends: reset, nvidia: "RESET_GPU, then IGNORE"}
  157: {name: resource could not be retired, severity: fatal, scope: device, ends: reset, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  158: {name: fatal timeout, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  159: {name: CHI non-data error, severity: degraded, scope: device, nvidia: "CHECK_UVM, then SYMPATHETIC_REPORT_SOLO"}
  160: {name: channel retired, severity: degraded, scope: device, nvidia: "IGNORE, then INVESTIGATE_SW"}
  161: {name: channel could not be retired, severity: degraded, scope: device, nvidia: "IGNORE, then INVESTIGATE_SW"}
  162: {name: power smoothing on again, severity: transient, scope: device, repeats: 0, nvidia: no action documented}
  163: {name: power smoothing off, severity: degraded, scope: device, nvidia: no action documented}
  164: {name: "power smoothing: lifetime nearly exhausted", severity: transient, scope: device, repeats: 0, nvidia: no action documented}
  165: {name: "power smoothing: lifetime exhausted", severity: degraded, scope: device, nvidia: no action documented}
  166: {name: unencrypted traffic before link set-up, severity: degraded, scope: link, nvidia: no action documented}
  167: {name: PCIe fatal timeout, severity: fatal, scope: device, ends: reset, nvidia: no action documented}
  168: {name: less GPU memory than before, severity: degraded, scope: device, nvidia: no action documented}
  169: {name: SEC2 microcontroller halted, severity: fatal, scope: device, ends: reset, nvidia: no action documented}
  170: {name: interrupt in confidential mode, severity: degraded, scope: link, nvidia: no action documented}
  171: {name: "double-bit ECC error, in DRAM", severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: no action documented}
  172: {name: "double-bit ECC error, in SRAM", severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: no action documented}

# The recovery actions that the driver requests, through NVML or XID 154. Sources: nvml.h of driver
# 570 for 0 to 4, and nvidia-ml-py 13.615 for 5 to 7.
recovery_action:
  0: {name: no action is needed, severity: transient, scope: device, repeats: 0, nvidia: NONE}
  1: {name: the GPU needs a reset, severity: fatal, scope: device, ends: reset, nvidia: GPU_RESET}
  2: {name: the node needs a reboot, severity: fatal, scope: node, settled_by: [79], ends: reboot, nvidia: NODE_REBOOT}
  3: {name: peer-to-peer traffic must be drained, severity: degraded, scope: link, ends: reset, nvidia: DRAIN_P2P}
  4: {name: the GPU needs a reset soon, severity: degraded, scope: device, ends: reset, nvidia: DRAIN_AND_RESET}
  5: {name: the NVLink (IMEX) domain needs recovery, severity: fatal, scope: domain, ends: reset, nvidia: RECOVER_IMEX_DOMAIN}
  6: {name: the GPU needs a bus reset, severity: fatal, scope: device, ends: reset, nvidia: BUS_RESET}
  7: {name: the system needs a reboot, severity: fatal, scope: node, ends: reboot, nvidia: SYSTEM_REBOOT}

# NVSwitch errors. Source: NVIDIA, "Fabric Manager User Guide", SXid errors.
sxid:
  fatal: {name: fatal NVSwitch error, severity: fatal, scope: domain, ends: reset, nvidia: restart the fabric manager}
  nonfatal: {name: non-fatal NVSwitch error, severity: transient, scope: domain, repeats: 0, nvidia: no action}

# Conditions that the probes detect.
conditions:
  fell_off_bus: {name: GPU fell off the bus, severity: fatal, scope: node, kind: xid, ends: reboot}
  device_lost: {name: the driver lost the GPU, severity: fatal, scope: node, settled_by: [79], kind: xid, ends: reboot}
  device_missing: {name: the driver stopped listing the GPU, severity: fatal, scope: node, settled_by: [79], kind: xid, ends: reboot}
  driver_gone: {name: the NVIDIA driver is gone, severity: fatal, scope: node, kind: node_lost, ends: reboot}
  nvml_silent: {name: NVML does not respond, severity: transient, scope: node, kind: host, repeats: 0}
  device_unreadable: {name: NVML cannot read the GPU, severity: degraded, scope: device, kind: xid}
  too_few_devices: {name: fewer GPUs than the configuration expects, severity: transient, scope: node, kind: host, repeats: 0}
  io_error: {name: disk I/O error, severity: transient, scope: node, kind: host, repeats: 0}
  read_only: {name: a disk became read-only, severity: degraded, scope: node, kind: host}
  check_failed: {name: a check in health.extra_checks failed, severity: degraded, scope: node, kind: host}

# Values that the probes read periodically.
readings:
  uncorrectable_ecc: {name: uncorrectable ECC errors, severity: degraded, scope: device, kind: ecc, rises: 1, seconds: 60, ends: reset}
  sram_threshold: {name: more SRAM errors than NVIDIA's threshold, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the GPU}
  remap_pending: {name: a row remapping is pending until a reset, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: reset when convenient}
  remap_failure: {name: a row could not be remapped, severity: fatal, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the GPU}
  retired_pending: {name: page retirements are pending until a reset, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: reset when convenient}
  unrepairable_memory: {name: unrepairable GPU memory, severity: fatal, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the GPU}
  nvlink_down: {name: an NVLink is down, severity: degraded, scope: link, kind: nvlink, above: 0, seconds: 2}
  nvlink_errors: {name: NVLink errors, severity: degraded, scope: link, kind: nvlink, rises: 100, seconds: 60, windows: 3}
  fabric_unhealthy: {name: the NVLink fabric is not healthy, severity: degraded, scope: link, kind: nvlink, above: 0, seconds: 10}
  thermal_slowdown: {name: seconds of thermal throttling, severity: degraded, scope: device, kind: thermal, rises: 20, seconds: 60, windows: 3}
  power_brake: {name: seconds of power brake throttling, severity: degraded, scope: device, kind: thermal, rises: 20, seconds: 60, windows: 3}
  temperature_margin: {name: degrees below the temperature limit, severity: degraded, scope: device, kind: thermal, below: 1, seconds: 15}
  pcie_replays: {name: PCIe replays, severity: degraded, scope: device, kind: xid, rises: 1000, seconds: 60, windows: 3}
  pcie_lanes_lost: {name: inactive PCIe lanes, severity: degraded, scope: device, kind: xid, above: 0, seconds: 60}
  # With its default timeout and retries, NCCL survives about 30 s without a port.
  nic_down: {name: a network port is down, severity: fatal, scope: device, kind: nic_down, above: 0, seconds: 30}
  nic_partly_down: {name: one of several network ports is down, severity: degraded, scope: device, kind: nic_down, above: 0, seconds: 30}
  nic_rate_lost: {name: Gb/s that a network port is below its earlier rate, severity: degraded, scope: device, kind: nic_down, above: 0, seconds: 30, repeats: 0}
  nic_flaps: {name: a network port was down for a moment, severity: transient, scope: device, kind: nic_down, rises: 1, seconds: 1}
  nic_errors: {name: network port errors, severity: degraded, scope: device, kind: nic_down, rises: 1000, seconds: 60, windows: 3}
  memory_pressure: {name: "% of the time that processes wait for memory", severity: degraded, scope: node, kind: host, above: 20, seconds: 60}
  oom_kills: {name: out-of-memory kills, severity: transient, scope: node, kind: host, rises: 1, seconds: 1, repeats: 0}
  disk_full: {name: "% of a disk in use", severity: transient, scope: node, kind: host, above: 98, seconds: 60, repeats: 0}
  clock_offset: {name: seconds by which the wall clock has shifted since the start, severity: transient, scope: node, kind: host, above: 1, seconds: 60, repeats: 0}
