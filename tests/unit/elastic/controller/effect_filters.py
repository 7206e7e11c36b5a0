"""Picks journal entries and fenced workers from what the controller has done."""

from journals import fields_of

from everstep.elastic.controller.base.events import Send
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import Fence


def entries(effects):
    return [(each.event, fields_of(each)) for each in effects if isinstance(each, JournalEntry)]


def fenced(effects):
    sent = (each.message for each in effects if isinstance(each, Send))
    return [each.member for each in sent if isinstance(each, Fence)]
