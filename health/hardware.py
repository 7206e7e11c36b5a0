"""The health of a node's devices, which turns hardware signals into failure events.

This module is pure. Signals read at the same moment are sorted and evaluated together, so their
order of arrival does not matter. `health.rules` defines the effect of each signal. In addition:

- **One failure per device.** A failed device has no second failure of the same or a lower severity.
  Further signals can make the failure worse, but never better. Readers merge the events that refer
  to each other (`FailureEvent.same_as`).
- **Process exits.** If a process exits within `ONE_FAILURE_SECONDS` before or after a signal for
  its device, both count as the same failure.
- **Simultaneous failures.** If most devices of a node fail together, the node or their shared
  interconnect has failed. Program errors are held back for `TOGETHER_SECONDS`. If most devices
  report the same one, the program is to blame and no device is.
- **Repetition.** An error that recurs on one device is worse than a single error.
  One error may write several lines and be reported by several probes, so
  reports within `ONE_FAILURE_SECONDS` count once.
- **Rate limit.** The number of events per hour is limited for each severity, and further events are
  only counted. A fatal failure is always reported.
- **Old errors.** An error from before monitoring started counts only if it lasts until a reboot,
  and an XID then counts only against its own GPU.
- **Recovery.** If the rule has ``ends: quiet``, a degraded device is healthy after `QUIET_SECONDS`
  without a signal, and a failed device may be tested after `RETURN_SECONDS`. Otherwise a failed
  device may be tested once the driver requests no more recovery action.

XIDs are not compared across nodes, so a software bug that hits one GPU per node can mark those GPUs
as degraded. Only the kernel log says whether an XID from 144 to 150 is fatal. Without that log,
such an error costs its GPU only if the driver asks for a recovery action or a link stays down.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from everstep.health.events import RANK, DeviceId, FailureEvent, FaultKind, Scope, Severity
from everstep.health.rules import DAY_SECONDS, KINDS, Ends, Rule, Rules, Section
from everstep.health.signals import HardwareSignal, Message, Reading
from everstep.health.trend import Trend

ONE_FAILURE_SECONDS = 5.0
LASTING_SECONDS = 300.0
"""The time within which a repeated report about a node counts as the same ongoing problem."""
TOGETHER_SECONDS = {Severity.TRANSIENT: 1.0, Severity.DEGRADED: 30.0, Severity.FATAL: 1.0}
"""For each severity, the time within which hardware signals from several devices are assumed to
have a common cause."""
SETTLED_SECONDS = 1.0
"""The time within which a follow-up XID explains an error, or shows how severe it is."""
QUIET_SECONDS = 3600.0
RETURN_SECONDS = 60.0
HOUR_SECONDS = 3600.0

# The most events of each non-fatal severity that a device and a node report per hour.
DEVICE_EVENTS = 10
NODE_EVENTS = 40

LONGEST_TEXT = 200
MAX_REPEATS = 100


@dataclass(frozen=True, slots=True)
class Dropped:
    """The notice that `count` hardware events were not reported because of the hourly limit."""

    count: int


@dataclass(frozen=True, slots=True)
class Cleared:
    """The notice that a failed device may be used again if it passes its burn-in."""

    device: DeviceId


Outcome = FailureEvent | Dropped | Cleared


class _Sign(NamedTuple):
    """A hardware error, classified by severity, scope and kind. `device` is None for a node."""

    device: DeviceId | None
    severity: Severity
    scope: Scope
    kind: FaultKind
    ends: Ends
    label: str
    evidence: str
    first_gpu: DeviceId | None = None


@dataclass(slots=True)
class _Trouble:
    """A device's current problem, which began at `since` and was last reported `at`."""

    id: str
    severity: Severity
    kind: FaultKind
    ends: Ends
    since: float
    at: float


@dataclass(frozen=True, slots=True)
class _Waiting:
    """A hardware error that is not classified until `due`, because a later error may explain it."""

    message: Message
    rule: Rule
    due: float


@dataclass(slots=True)
class _Device:
    """The health record of one device."""

    trouble: _Trouble | None = None
    codes: dict[int | str, float] = field(default_factory=dict)
    """The last time that each XID or other code was reported."""
    times: defaultdict[str, deque[float]] = field(
        default_factory=lambda: defaultdict(lambda: deque(maxlen=MAX_REPEATS))
    )
    """The times at which each hardware signal occurred within the last day, by its label."""
    exited: tuple[float, str] | None = None
    """The time and the failure identifier of the latest process exit."""

    def has_any(self, codes: Iterable[int | str], since: float) -> bool:
        """Return whether any of `codes` was reported at or after the time `since`."""
        return any(self.codes.get(code, -math.inf) >= since for code in codes)


class HardwareHealth:
    """The tracker of the health of a node's devices, which turns hardware errors into failures.

    `life` counts the starts of the node's agent, and keeps event IDs unique across restarts. All
    times are from one monotonic clock.
    """

    def __init__(self, node: int, life: int, devices: Collection[DeviceId], rules: Rules) -> None:
        self._prefix = f"!{life}."
        self._node = node
        self._rules = rules
        self._devices = {device: _Device() for device in sorted(devices)}
        self._trends: dict[tuple[str, DeviceId | None, str], Trend] = {}
        # The last time that each signal about the whole node was reported.
        self._lasting: dict[str, float] = {}
        self._waiting: list[_Waiting] = []
        self._recent: deque[tuple[float, DeviceId, _Sign, str]] = deque(maxlen=4 * len(devices))
        # The times of the last hour's events, for each device and (under None) the whole node.
        self._events: defaultdict[tuple[DeviceId | None, Severity], deque[float]]
        self._events = defaultdict(deque)
        self._dropped = 0
        self._number = 0

    @property
    def degraded(self) -> frozenset[DeviceId]:
        """The devices that are usable, but should be replaced if others are available."""
        return self._with(Severity.DEGRADED)

    @property
    def failed(self) -> frozenset[DeviceId]:
        """The devices that must not be used."""
        return self._with(Severity.FATAL)

    @property
    def broken(self) -> frozenset[DeviceId]:
        """The failed devices that stay so until somebody resets them or reboots the node."""
        troubles = ((id, self._devices[id].trouble) for id in self.failed)
        return frozenset(id for id, it in troubles if it is not None and it.ends is not Ends.QUIET)

    @property
    def is_waiting(self) -> bool:
        """Whether any hardware error still awaits classification, or any device has a problem.

        In both cases the passing of time alone may change a device's health.
        """
        troubles = (device.trouble for device in self._devices.values())
        return bool(self._waiting) or any(trouble is not None for trouble in troubles)

    def observe(self, signals: Iterable[HardwareSignal], now: float) -> list[Outcome]:
        """Update the devices' health from hardware `signals`, and return the events to report.

        The signals were all read at one moment. Earlier errors whose classification was delayed
        until `now` are evaluated with them.
        """
        outcomes: list[Outcome] = []
        signs: list[_Sign] = []
        for device in self._devices:
            outcomes += self._end_old(device, now)
        for signal in sorted(signals, key=_order):
            match signal:
                case Reading():
                    signs += self._read(signal, now)
                case Message(Section.RECOVERY_ACTION, 0, DeviceId() as id):
                    outcomes += self._clear(id)
                case Message():
                    signs += self._hear(signal, now)
        signs += self._due(now)
        return [*outcomes, *self._judge(signs, now)]

    def exited(self, device: DeviceId, failure: str, now: float) -> tuple[str, ...]:
        """Record that the process on `device` exited, and return the failures that explain it."""
        known = self._devices[device]
        known.exited = now, failure
        trouble = known.trouble
        is_that = trouble is not None and now - trouble.since <= ONE_FAILURE_SECONDS
        return (trouble.id,) if trouble is not None and is_that else ()

    def readmit(self, device: DeviceId) -> None:
        """Mark a device as healthy, even if its error normally requires a reset or a wait."""
        self._devices[device].trouble = None

    # Applying the rules to signals.

    def _read(self, reading: Reading, now: float) -> Iterator[_Sign]:
        rule = self._rules.readings.get(reading.name)
        if rule is None:
            return
        key = reading.name, reading.device, reading.part
        wrong = self._trends.setdefault(key, Trend(rule)).add(reading.value, now, reading.seconds)
        if wrong is not None:
            where = f" ({reading.part})" if reading.part else ""
            evidence = f"{rule.name}{where}: {wrong}"
            yield self._sign(rule, Section.READING, reading.device, reading.label, evidence, now)

    def _hear(self, message: Message, now: float) -> Iterator[_Sign]:
        rule = self._rules.find(message.section, message.code)
        if message.scope is not None:
            rule = replace(rule, scope=message.scope)
        elif message.is_old and message.section is not Section.RECOVERY_ACTION:
            # The driver may have been reloaded since. If not, it still asks for the reboot.
            rule = replace(rule, scope=Scope.DEVICE)
        if message.is_old and rule.ends is not Ends.REBOOT:
            return
        device = self._devices.get(message.device) if message.device is not None else None
        if device is not None:
            device.codes.pop(message.code, None)
            if rule.follows and device.has_any(device.codes, now - ONE_FAILURE_SECONDS):
                return
            device.codes[message.code] = now
            if device.has_any(rule.settled_by, now - SETTLED_SECONDS):
                return
            self._settle(message)
        wait = 0.0
        if rule.follows:
            wait = ONE_FAILURE_SECONDS
        elif rule.settled_by:
            wait = SETTLED_SECONDS
        elif rule.scope is Scope.WORKLOAD:
            wait = TOGETHER_SECONDS[Severity.TRANSIENT]
        if wait:
            self._waiting.append(_Waiting(message, rule, now + wait))
        else:
            yield self._sign_of(message, rule, now)

    def _settle(self, message: Message) -> None:
        """Discard a GPU's not yet reported errors if its new error `message` explains them."""
        self._waiting = [
            waiting
            for waiting in self._waiting
            if waiting.message.device != message.device
            or not (waiting.rule.follows or message.code in waiting.rule.settled_by)
        ]

    def _due(self, now: float) -> Iterator[_Sign]:
        due = [waiting for waiting in self._waiting if waiting.due <= now]
        errors: defaultdict[int | str, dict[DeviceId, _Waiting]] = defaultdict(dict)
        for waiting in self._waiting:
            if waiting.rule.scope is Scope.WORKLOAD and waiting.message.device is not None:
                errors[waiting.message.code][waiting.message.device] = waiting
        together = {code for code, on in errors.items() if self._are_most(on)}
        for waiting in due:
            message = waiting.message
            rule = waiting.rule
            if rule.scope is not Scope.WORKLOAD or message.code not in together:
                yield self._sign_of(message, rule, now)
            elif message.code in errors:
                on = errors.pop(message.code)
                evidence = f"{rule.name} on {len(on)} devices at once"
                kind = rule.kind or KINDS[message.section]
                yield _Sign(
                    None, rule.severity, rule.scope, kind, rule.ends, message.label, evidence
                )
        # Drop the other devices' reports of a program error that was just reported.
        said = {waiting.message.code for waiting in due} & together
        self._waiting = [
            waiting
            for waiting in self._waiting
            if waiting.due > now and waiting.message.code not in said
        ]

    def _sign_of(self, message: Message, rule: Rule, now: float) -> _Sign:
        text = f": {message.text}" if message.text else ""
        section = message.section
        # Healthy GPUs ask for their node's reboot too, so a recovery action names no culprit.
        spreads = rule.scope.has_all_devices and section is not Section.RECOVERY_ACTION
        first_gpu = message.device if spreads and message.device in self._devices else None
        where = f" ({first_gpu})" if first_gpu else ""
        evidence = f"{message.label}, {rule.name}{where}{text}"[:LONGEST_TEXT]
        label = message.label
        settled = None if rule.repeats else self._settled_xid(message, now)
        if settled is not None:
            # An XID that is harmless alone must not hide that a memory error repeats.
            label = f"XID {settled}"
            rule = replace(rule, repeats=self._rules.xid[settled].repeats)
        sign = self._sign(rule, section, message.device, label, evidence, now)
        sign = sign._replace(first_gpu=first_gpu)
        if message.is_fatal and rule.by_message:
            return sign._replace(severity=Severity.FATAL)
        return sign

    def _settled_xid(self, message: Message, now: float) -> int | None:
        """Return the XID in whose place `message` is reported, if any."""
        if message.device is None or message.device not in self._devices:
            return None
        device = self._devices[message.device]
        codes = (code for code, rule in self._rules.xid.items() if message.code in rule.settled_by)
        return next((it for it in codes if device.has_any([it], now - ONE_FAILURE_SECONDS)), None)

    def _sign(
        self,
        rule: Rule,
        section: Section,
        device: DeviceId | None,
        label: str,
        evidence: str,
        now: float,
    ) -> _Sign:
        severity = rule.severity
        scope = rule.scope
        if scope is Scope.WORKLOAD:
            scope = Scope.PROCESS
        if device is not None and device in self._devices:
            times = self._devices[device].times[label]
            if not times or now - times[-1] > ONE_FAILURE_SECONDS:
                times.append(now)
            if rule.repeats and len(times) >= rule.repeats:
                severity = max(severity, rule.repeated, key=RANK.__getitem__)
                evidence += f" ({len(times)} times within a day)"
        elif not scope.has_all_devices:
            scope = Scope.NODE
        return _Sign(
            None if scope.has_all_devices else device,
            severity,
            scope,
            rule.kind or KINDS[section],
            rule.ends,
            label,
            evidence,
        )

    # Turning the verdicts into events.

    def _judge(self, signs: Iterable[_Sign], now: float) -> Iterator[Outcome]:
        about_devices: dict[DeviceId, _Sign] = {}
        for sign in signs:
            if sign.device is None:
                yield from self._fail_all(sign, (), now)
            elif sign.device in self._devices:
                known = about_devices.get(sign.device)
                if known is None or RANK[known.severity] < RANK[sign.severity]:
                    about_devices[sign.device] = sign
        for severity in reversed(Severity):
            at_once = {d: s for d, s in about_devices.items() if s.severity is severity}
            yield from self._judge_together(severity, at_once, now)

    def _judge_together(
        self, severity: Severity, signs: dict[DeviceId, _Sign], now: float
    ) -> Iterator[Outcome]:
        """Yield failure events for simultaneous signals of one severity, at most one per device."""
        signs = {device: sign for device, sign in signs.items() if self._is_news(device, sign, now)}
        if not signs:
            return
        since = now - TOGETHER_SECONDS[severity]
        kinds = {sign.kind for sign in signs.values()}
        before = {
            device: (sign, id)
            for at, device, sign, id in self._recent
            if at >= since and sign.severity is severity and sign.kind in kinds
        }
        if severity is not Severity.TRANSIENT and self._are_most({**before, **signs}):
            first = next(iter(signs.values()))
            scopes = {
                sign.scope for sign in (*signs.values(), *(sign for sign, _ in before.values()))
            }
            scope = Scope.DOMAIN if scopes == {Scope.LINK} else Scope.NODE
            evidence = f"{len({**before, **signs})} devices at once, first {first.evidence}"
            sign = first._replace(device=None, scope=scope, evidence=evidence)
            yield from self._fail_all(sign, tuple(id for _, id in before.values()), now)
            return
        for device, sign in signs.items():
            trouble = self._devices[device].trouble
            same_as = (trouble.id,) if trouble is not None else self._exit_of(device, now)
            event = self._event(device, sign, same_as, now)
            self._devices[device].trouble = _trouble(event, sign, now)
            self._recent.append((now, device, sign, event.id))
            if severity is Severity.FATAL or self._may_report(device, severity, now):
                yield event
            else:
                yield from self._drop()

    def _fail_all(self, sign: _Sign, same_as: tuple[str, ...], now: float) -> Iterator[Outcome]:
        """Yield the failure event for a hardware error that is not specific to a single device."""
        first = sign.first_gpu or next(iter(self._devices))
        lasted = now - self._lasting.get(sign.label, -math.inf) <= LASTING_SECONDS
        self._lasting[sign.label] = now
        if sign.scope is Scope.WORKLOAD or sign.severity is Severity.TRANSIENT:
            if lasted:
                return
            if self._may_report(None, sign.severity, now):
                yield self._event(first, sign, same_as, now)
            else:
                yield from self._drop()
            return
        worse = {
            device: known
            for device, known in self._devices.items()
            if known.trouble is None or RANK[known.trouble.severity] < RANK[sign.severity]
        }
        for known in self._devices.values():
            if known.trouble is not None and known.trouble.kind is sign.kind:
                known.trouble.at = now
            if known.trouble is not None and sign.ends is Ends.REBOOT:
                # The end of a GPU's earlier problem must not bring it back.
                known.trouble.ends = Ends.REBOOT
        if not worse:
            return
        exits = (id for device in worse for id in self._exit_of(device, now))
        event = self._event(first, sign, (*same_as, *exits), now)
        for known in worse.values():
            known.trouble = _trouble(event, sign, now)
        if sign.severity is Severity.FATAL or self._may_report(None, sign.severity, now):
            yield event
        else:
            yield from self._drop()

    def _is_news(self, device: DeviceId, sign: _Sign, now: float) -> bool:
        trouble = self._devices[device].trouble
        if trouble is None or RANK[sign.severity] > RANK[trouble.severity]:
            return True
        is_recent = now - trouble.since <= ONE_FAILURE_SECONDS
        is_other = sign.kind is not trouble.kind and sign.severity is trouble.severity
        if is_other and not is_recent and trouble.severity is not Severity.FATAL:
            return True
        trouble.at = now
        return False

    def _exit_of(self, device: DeviceId, now: float) -> tuple[str, ...]:
        exited = self._devices[device].exited
        return (exited[1],) if exited and now - exited[0] <= ONE_FAILURE_SECONDS else ()

    def _event(
        self, device: DeviceId, sign: _Sign, same_as: tuple[str, ...], now: float
    ) -> FailureEvent:
        self._number += 1
        subject = f"node{self._node}" if sign.device is None else str(device)
        return FailureEvent(
            id=f"{subject}{self._prefix}{self._number}",
            device=device,
            incarnation=0,
            kind=sign.kind,
            severity=sign.severity,
            at=now,
            evidence=sign.evidence,
            scope=sign.scope,
            signals=(sign.label,),
            same_as=same_as,
            first_gpu=sign.first_gpu,
        )

    # Rate limits and recovery.

    def _may_report(self, device: DeviceId | None, severity: Severity, now: float) -> bool:
        """Return whether the hourly limits allow another event, and count the event if so."""
        of_node = self._events[None, severity]
        own = self._events[device, severity] if device is not None else deque[float]()
        for events in (of_node, own):
            while events and events[0] <= now - HOUR_SECONDS:
                events.popleft()
        if len(of_node) >= NODE_EVENTS or len(own) >= DEVICE_EVENTS:
            return False
        of_node.append(now)
        own.append(now)
        return True

    def _drop(self) -> Iterator[Dropped]:
        self._dropped += 1
        # Report only the 1st, 10th, 100th and so on, so that these notices are no flood either.
        if str(self._dropped).strip("0") == "1":
            yield Dropped(self._dropped)

    def _clear(self, id: DeviceId) -> Iterator[Cleared]:
        device = self._devices.get(id)
        trouble = device.trouble if device is not None else None
        if trouble is not None and trouble.ends is not Ends.REBOOT:
            yield from self._end(id, trouble)

    def _end(self, id: DeviceId, trouble: _Trouble) -> Iterator[Cleared]:
        self._devices[id].trouble = None
        if trouble.severity is Severity.FATAL:
            yield Cleared(id)

    def _end_old(self, id: DeviceId, now: float) -> Iterator[Cleared]:
        """Forget a device's expired errors, and end its problem after enough error-free time."""
        device = self._devices[id]
        for times in device.times.values():
            while times and times[0] <= now - DAY_SECONDS:
                times.popleft()
        trouble = device.trouble
        if trouble is None:
            return
        lasts = {
            Severity.TRANSIENT: ONE_FAILURE_SECONDS,
            Severity.DEGRADED: QUIET_SECONDS if trouble.ends is Ends.QUIET else math.inf,
            Severity.FATAL: RETURN_SECONDS if trouble.ends is Ends.QUIET else math.inf,
        }
        if now - trouble.at > lasts[trouble.severity]:
            yield from self._end(id, trouble)

    def _are_most(self, devices: Collection[DeviceId]) -> bool:
        return len(devices) > 1 and 2 * len(devices) > len(self._devices)

    def _with(self, severity: Severity) -> frozenset[DeviceId]:
        return frozenset(
            id
            for id, device in self._devices.items()
            if device.trouble is not None and device.trouble.severity is severity
        )


def _trouble(event: FailureEvent, sign: _Sign, now: float) -> _Trouble:
    return _Trouble(event.id, sign.severity, sign.kind, sign.ends, now, now)


def _order(signal: HardwareSignal) -> tuple[object, ...]:
    """Return the sort key for signals that were read at the same moment."""
    device = signal.device or DeviceId(-1, -1)
    if isinstance(signal, Reading):
        return 1, signal.name, device, signal.part, signal.value, ""
    # Codes sort numerically, so a memory error precedes the XID that shows how severe it is.
    code = f"{signal.code:09}" if isinstance(signal.code, int) else signal.code
    return (
        0,
        f"{list(Section).index(signal.section)} {code}",
        device,
        signal.part,
        0.0,
        signal.source + signal.text,
    )
