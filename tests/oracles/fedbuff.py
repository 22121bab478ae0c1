"""FedBuff and FedAsync from their papers, in plain numpy, with a list of events."""

import numpy as np


def _events(K, away, exchanges):
    """Yield (client, whether others arrive at the same instant) and take back who reads anew."""
    trips, due = [1] * K, {i: away(i, 0) for i in range(K)}
    for _ in range(exchanges):
        who = min(due, key=lambda i: (due[i], i))
        now = due.pop(who)
        readers = yield who, any(time == now for time in due.values())
        for i in readers:
            due[i] = now + away(i, trips[i])
            trips[i] += 1


def _local(gradient, x, lr, period, mu=0.0):
    y = x.copy()
    for _ in range(period):
        y = y - lr * (gradient(y) + mu * (y - x))
    return y


def fedbuff(gradients, start, lr, period, away, exchanges, size, server_lr=1.0, momentum=0.0):
    """The server's model after so many arrivals, and the staleness of each."""
    x, version, buffer = np.array(start, dtype=np.float64), 0, []
    velocity = np.zeros_like(x)
    held = {i: (x, 0) for i in range(len(gradients))}
    ages, waiting = [], []
    events = _events(len(gradients), away, exchanges)
    event = next(events)
    while True:
        who, others = event
        read, at = held[who]
        ages.append(version - at)
        change = _local(gradients[who], read, lr, period) - read
        buffer.append(change / np.sqrt(1 + version - at))
        waiting.append(who)
        full = len(buffer) == size
        if full:
            velocity = momentum * velocity + sum(buffer) / size
            x, version, buffer = x + server_lr * velocity, version + 1, []
        readers = waiting if full or not others else []
        held |= {i: (x, version) for i in readers}
        waiting = [] if readers else waiting
        try:
            event = events.send(readers)
        except StopIteration:
            return x, ages


def fedasync(gradients, start, lr, period, away, exchanges, alpha, trust, mu=0.0):
    """The server's model after so many arrivals; `trust` is the function of the staleness."""
    x = np.array(start, dtype=np.float64)
    held = {i: (x, 0) for i in range(len(gradients))}
    events = _events(len(gradients), away, exchanges)
    who, _ = next(events)
    for version in range(exchanges):
        read, at = held[who]
        rate = alpha * trust(version - at)
        x = (1 - rate) * x + rate * _local(gradients[who], read, lr, period, mu)
        held[who] = x, version + 1
        try:
            who, _ = events.send([who])
        except StopIteration:
            break
    return x


def limited_fedbuff(gradients, start, lr, period, away, exchanges, size, concurrency, choose):
    """FedBuff without ties; `choose(arrivals so far, idle clients, count)` picks who starts."""
    x, version, buffer, now = np.array(start, dtype=np.float64), 0, [], 0.0
    trips, busy, order = [0] * len(gradients), {}, []
    for arrivals in range(exchanges):
        idle = [i for i in range(len(gradients)) if i not in busy]
        for i in choose(arrivals, idle, concurrency - len(busy)):
            busy[i] = now + away(i, trips[i]), x, version
            trips[i] += 1
        who = min(busy, key=lambda i: busy[i][0])
        now, read, at = busy.pop(who)
        order.append(who)
        buffer.append((_local(gradients[who], read, lr, period) - read) / np.sqrt(1 + version - at))
        if len(buffer) == size:
            x, version, buffer = x + sum(buffer) / size, version + 1, []
    return x, order, now
