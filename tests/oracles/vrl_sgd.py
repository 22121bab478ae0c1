"""VRL-SGD (Liang et al. 2019): v_i = g_i - Delta_i; Delta_i += (x_hat - x_i) / reach at a sync.

The reach is what the impulses of k unit directions add up to: k gamma without momentum. `periods`
has the number of steps of every round: (1, k, k, ...) is VRL-SGD-W. `p` are the weights of x_hat.
Returns x_hat and the Delta_i after every synchronisation, Delta_i = 0 first.
"""

import numpy as np


def response(gamma, k, beta, nesterov):
    """What the j-th of k directions alone would come to, [k]."""
    moved = np.zeros(k)
    for j in range(k):
        velocity = 0.0
        for step in range(k):
            d = float(step == j)
            velocity = beta * velocity + d
            moved[j] += gamma * (d + beta * velocity if nesterov else velocity)
    return moved


def vrl_sgd(
    gradients, x0, rates, periods, beta=0.0, nesterov=False, decay=0.0, at_sync="reset", p=None
):
    N = len(gradients)
    p = np.full(N, 1 / N) if p is None else p
    x_hat = x0.copy()
    Delta = np.zeros((N, len(x0)))
    m = np.zeros((N, len(x0)))
    history = [Delta.copy()]
    for gamma, k in zip(rates, periods, strict=True):
        m = np.zeros_like(m) if at_sync == "reset" else np.tile(p @ m, (N, 1))
        x = np.tile(x_hat, (N, 1))
        for i in range(N):
            for _ in range(k):
                v = gradients[i](x[i]) + decay * x[i] - Delta[i]
                m[i] = beta * m[i] + v
                x[i] = x[i] - gamma * (v + beta * m[i] if nesterov else m[i])
        x_hat = p @ x
        Delta = Delta + (x_hat - x) / response(gamma, k, beta, nesterov).sum()
        history.append(Delta.copy())
    return x_hat, history


def compressed_vrl_sgd(gradients, x0, rates, k, up, down, drift_rate, p, beta=0.0):
    """Return x_hat of our variant, with error feedback around the functions `up` and `down`.

    This server reads the clients' drifts, whose mean the product has to track.
    """
    x_hat = x0.copy()
    Delta = np.zeros((len(gradients), len(x0)))
    e = np.zeros_like(Delta)
    E = np.zeros_like(x0)
    for gamma in rates:
        u = np.zeros_like(Delta)
        for i, gradient in enumerate(gradients):
            x, m = x_hat, 0.0
            for _ in range(k):
                m = beta * m + gradient(x) - Delta[i]
                x = x - gamma * m
            e[i] += x - x_hat
            u[i] = up(e[i])
            e[i] -= u[i]
        reach = response(gamma, k, beta, False).sum()
        E += p @ (u - reach * Delta)
        b = down(E)
        E -= b
        x_hat = x_hat + b
        if reach:
            Delta += drift_rate * (b - u) / reach
    return x_hat
