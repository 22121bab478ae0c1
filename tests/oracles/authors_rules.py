"""Rules of papers or of their authors' code that are options in fedlocal, and not its defaults."""

import numpy as np
from scipy.fft import dctn, idctn

from tests.oracles.chunks import places, tensors
from tests.oracles.low_communication import adam


def local_steps(x, gradient, direction, steps, lr):
    for _ in range(steps):
        x = (1 - 0.1 * lr) * x - lr * direction(gradient(x))
    return x


def sparse_loco(gradients, x, rounds, steps, lr, kept, weights):
    """Top-k of the whole vector, an error that decays by 0.95, and the mean over senders."""
    directions, errors = [adam(len(x)) for _ in gradients], np.zeros((len(gradients), len(x)))
    for _ in range(rounds):
        total, senders = np.zeros(len(x)), np.zeros(len(x))
        for i, gradient in enumerate(gradients):
            errors[i] = 0.95 * errors[i] + x - local_steps(x, gradient, directions[i], steps, lr)
            sent = np.argsort(-abs(errors[i]))[:kept]
            total[sent] += weights[i] * errors[i, sent]
            senders[sent] += weights[i]
            errors[i, sent] = 0
        x = x - np.divide(total, senders, out=np.zeros(len(x)), where=senders > 0)
    return x


def demo(gradients, x, rounds, lr, shapes, most, k):
    """The mean of each coefficient of each chunk over its senders."""
    layers = tensors(np.arange(len(x)), shapes)
    chunks = [layer.ravel()[chunk] for layer in layers for chunk in places(layer, most)]
    momenta = np.zeros((len(gradients), len(x)))
    for _ in range(rounds):
        momenta = 0.999 * momenta + lr * np.array([gradient(x) for gradient in gradients])
        mean = np.zeros(len(x))
        for chunk in chunks:
            total, senders = np.zeros(chunk.shape), np.zeros(chunk.shape)
            for momentum in momenta:
                waves, sent = np.asarray(dctn(momentum[chunk], norm="ortho")), np.zeros(chunk.shape)
                sent.flat[np.argsort(-abs(waves), axis=None)[:k]] = 1
                momentum[chunk] -= idctn(sent * waves, norm="ortho")
                total, senders = total + sent * waves, senders + sent
            mean[chunk] = np.asarray(idctn(total / np.maximum(senders, 1), norm="ortho"))
        x = x - lr * np.sign(mean)
    return x


def length_and_direction(updates, weights):
    lengths = np.linalg.norm(updates, axis=1)
    direction = np.average(updates / lengths[:, None], axis=0, weights=weights)
    return np.average(lengths, weights=weights) * direction / np.linalg.norm(direction)


def decoupled_diloco(gradients, x, rounds, steps, lr, fragments, weights):
    """Clients of equal speed without a delay; Nesterov momentum 0.9 and learning rate 0.7."""
    directions, models = [adam(len(x)) for _ in gradients], np.tile(x, (len(gradients), 1))
    x, momentum = x.copy(), np.zeros(len(x))
    for t in range(rounds):
        for i, gradient in enumerate(gradients):
            models[i] = local_steps(models[i], gradient, directions[i], steps, lr)
        part = fragments[t % len(fragments)]
        merged = length_and_direction(x[part] - models[:, part], weights)
        momentum[part] = 0.9 * momentum[part] + merged
        x[part] -= 0.7 * (merged + 0.9 * momentum[part])
        models[:, part] = x[part]
    return x


def local_adam(gradients, start, steps, period, lr, betas, stabilizer):
    """Algorithm 1 of Cheng and Glasgow, without clipping."""
    x = np.tile(start, (len(gradients), 1))
    u, v = np.zeros_like(x), np.zeros_like(x)
    for t in range(1, steps + 1):
        g = np.array([gradient(row) for gradient, row in zip(gradients, x, strict=True)])
        u, v = betas[0] * u + (1 - betas[0]) * g, betas[1] * v + (1 - betas[1]) * g**2
        x = x - lr * u / np.sqrt(v + stabilizer**2)
        if t % period == 0:
            x[:], u[:], v[:] = x.mean(0), u.mean(0), v.mean(0)
    return x[0]


def ef21(gradients, x, rates, uplink, downlink):
    """Both estimates start from the gradients at the initial model."""
    own = np.array([gradient(x) for gradient in gradients])
    common = own.mean(0)
    for rate in rates:
        x = x - rate * common
        own = own + [uplink(gradient(x) - g) for gradient, g in zip(gradients, own, strict=True)]
        common = common + downlink(own.mean(0) - common)
    return x
