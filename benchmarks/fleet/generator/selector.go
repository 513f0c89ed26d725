// How the Python client chooses a node, and how it adapts to an overloaded cluster.
package main

import (
	"math"
	"math/rand"
	"slices"
	"sync"
	"time"
)

// nodeSelector is the client's NodeSelector: it stays with one node until that fails, and tries the others in an order
// of its own. Renewals and the watch share it.
type nodeSelector struct {
	sync.Mutex
	order   []int
	current int
	health  []nodeHealth // by position in order
	retryAt map[target]time.Time
}

type target struct {
	node int
	path string
}

type nodeHealth struct {
	failures           int
	failedAt, usableAt time.Time
}

// pick returns the node for a request. It waits while every node has asked for a delay of that path.
func (s *nodeSelector) pick(path string) int {
	s.Lock()
	now, best, first := time.Now(), -1, s.current
	retryAt := func(position int) time.Time { return s.retryAt[target{s.order[position], path}] }
	for step := range len(s.order) {
		position := (s.current + step) % len(s.order)
		if retryAt(position).Before(retryAt(first)) {
			first = position
		}
		if !retryAt(position).After(now) && (best < 0 || s.health[position].isBetter(s.health[best], now)) {
			best = position
		}
	}
	if best < 0 {
		best = first
	}
	s.current = best
	node, wait := s.order[best], retryAt(best).Sub(now)
	s.Unlock()
	time.Sleep(wait)
	return node
}

func (h nodeHealth) isBetter(other nodeHealth, now time.Time) bool {
	if h.failures == 0 || other.failures == 0 {
		return other.failures > 0
	}
	if h.usableAt.After(now) || other.usableAt.After(now) {
		return h.usableAt.Before(other.usableAt)
	}
	return h.failedAt.Before(other.failedAt)
}

func (s *nodeSelector) record(node int, err error) {
	s.Lock()
	defer s.Unlock()
	health := &s.health[slices.Index(s.order, node)]
	if err == nil {
		*health = nodeHealth{}
		return
	}
	ceiling := min(30, math.Exp2(float64(health.failures)))
	health.failures++
	health.failedAt = time.Now()
	health.usableAt = health.failedAt.Add(inSeconds(ceiling * (1 + rand.Float64()) / 2))
}

// move leaves a node that has more than its share of clients.
func (s *nodeSelector) move(node int, url string) {
	increment("moved")
	s.Lock()
	defer s.Unlock()
	if s.order[s.current] == node && len(nodes) > 1 {
		s.current = slices.Index(s.order, nodeAt(url, node))
		s.health[s.current] = nodeHealth{}
	}
}

// delay keeps requests for a path away from a node that has sent Retry-After.
func (s *nodeSelector) delay(node int, path string, seconds int) {
	s.Lock()
	defer s.Unlock()
	if s.retryAt == nil {
		s.retryAt = map[target]time.Time{}
	}
	s.retryAt[target{node, path}] = time.Now().Add(inSeconds(float64(seconds) * (1 + rand.Float64()/2)))
}

// adaptiveTimeout is the factor by which the client stretches its read timeouts while attempts time out.
type adaptiveTimeout struct {
	sync.Mutex
	factor float64
}

func (a *adaptiveTimeout) stretch(base time.Duration) time.Duration {
	a.Lock()
	defer a.Unlock()
	return inSeconds(base.Seconds() * max(1, a.factor))
}

func (a *adaptiveTimeout) record(base, took time.Duration, err error) {
	a.Lock()
	defer a.Unlock()
	if err != nil && took >= base*6/10 {
		a.factor = min(4, max(1, a.factor)*1.5)
	} else if err == nil && took < min(connectTimeout, base)/2 {
		a.factor /= 1.5
	}
}
