"""SCAFFOLD (Karimireddy et al. 2020), options I and II. Returns x, c and the c_i.

`cohorts` lists who takes part in each round; by default everyone does. With momentum, buffers begin
every round at zero and K eta_l is what the impulses of K unit directions add up to.
"""

import numpy as np

from tests.oracles.vrl_sgd import response


def scaffold(
    gradients, x0, eta_l, K, rounds, eta_g=1.0, option="II", cohorts=None, beta=0.0, nesterov=False
):
    reach = response(eta_l, K, beta, nesterov).sum()
    N = len(gradients)
    x, c = x0.copy(), np.zeros_like(x0)
    c_i = np.zeros((N, len(x0)))
    for t in range(rounds):
        present = range(N) if cohorts is None else cohorts[t]
        dy, dc = [], []
        for i in present:
            y, m = x.copy(), np.zeros_like(x)
            for _ in range(K):
                d = gradients[i](y) - c_i[i] + c
                m = beta * m + d
                y = y - eta_l * (d + beta * m if nesterov else m)
            c_plus = gradients[i](x) if option == "I" else c_i[i] - c + (x - y) / reach
            dy.append(y - x)
            dc.append(c_plus - c_i[i])
            c_i[i] = c_plus
        x = x + eta_g * np.mean(dy, axis=0)
        c = c + len(present) / N * np.mean(dc, axis=0)
    return x, c, c_i


def compressed_scaffold(gradients, x0, eta_l, K, cohorts, up, drift_rate, p):
    """Return x of option II with a drift rate, weights p, and error feedback around `up`."""
    x = x0.copy()
    c_i = np.zeros((len(gradients), len(x0)))
    e = np.zeros_like(c_i)
    for present in cohorts:
        c = p @ c_i
        dy = []
        for i in present:
            y = x
            for _ in range(K):
                y = y - eta_l * (gradients[i](y) - c_i[i] + c)
            e[i] += y - x
            dy.append(up(e[i]))
            e[i] -= dy[-1]
            c_i[i] -= drift_rate * (c + dy[-1] / (K * eta_l))
        x = x + np.average(dy, axis=0, weights=p[present])
    return x
