// One node of the benchmark over hashicorp/raft: the orders of benchmarks/member.py.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	boltdb "github.com/hashicorp/raft-boltdb/v2"
	wal "github.com/hashicorp/raft-wal"
)

const patience = 30 * time.Second

// counter does next to nothing, so that the library is measured.
// Its snapshots may be large.
type counter struct{ count, padding int }

func (c *counter) Apply(*raft.Log) any                 { c.count++; return c.count }
func (c *counter) Snapshot() (raft.FSMSnapshot, error) { return &counter{c.count, c.padding}, nil }
func (c *counter) Release()                            {}
func (c *counter) Restore(r io.ReadCloser) error {
	if _, err := fmt.Fscanf(io.LimitReader(r, 20), "%d", &c.count); err != nil {
		return err
	}
	_, err := io.Copy(io.Discard, r)
	return err
}
func (c *counter) Persist(s raft.SnapshotSink) error {
	if _, err := fmt.Fprintf(s, "%-20d", c.count); err != nil {
		return err
	}
	for written := 0; written < c.padding; written += 1 << 20 {
		if _, err := s.Write(make([]byte, 1<<20)); err != nil {
			return err
		}
	}
	return s.Close()
}

type order struct {
	Do, Operation string
	ID, Address   string
	Count, Bytes  int
	Seconds       float64
}

func main() {
	id := flag.String("node", "", "")
	addresses := flag.String("addresses", "", "")
	folder := flag.String("folder", "", "")
	store := flag.String("store", "boltdb", "boltdb or wal")
	joins := flag.Bool("joins", false, "wait to be added to a cluster")
	padding := flag.Int("snapshot-bytes", 0, "")
	entries := flag.Int("max-append-entries", 0, "and a queue for as many commands; 0 for the defaults")
	tortured := flag.String("torture", "", "settings of a server of the torture bench, as JSON")
	flag.Parse()
	if *tortured != "" {
		torture(*tortured)
		return
	}
	servers := map[string]string{}
	must(json.Unmarshal([]byte(*addresses), &servers))
	must(os.MkdirAll(*folder, 0o700))

	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(*id)
	config.LogOutput = io.Discard
	if *entries > 0 {
		config.MaxAppendEntries = *entries
		config.BatchApplyCh = true
	}
	stable, err := boltdb.NewBoltStore(filepath.Join(*folder, "raft.db"))
	must(err)
	var logs raft.LogStore = stable
	if *store == "wal" {
		directory := filepath.Join(*folder, "wal")
		must(os.MkdirAll(directory, 0o700))
		logs, err = wal.Open(directory)
		must(err)
	}
	snapshots, err := raft.NewFileSnapshotStore(*folder, 1, io.Discard)
	must(err)
	transport, err := raft.NewTCPTransport(servers[*id], nil, 3, 10*time.Second, io.Discard)
	must(err)
	fsm := &counter{padding: *padding}
	node, err := raft.NewRaft(config, fsm, logs, stable, snapshots, transport)
	must(err)

	first := *id
	configuration := raft.Configuration{}
	for name, address := range servers {
		first = min(first, name)
		configuration.Servers = append(configuration.Servers,
			raft.Server{ID: raft.ServerID(name), Address: raft.ServerAddress(address)})
	}
	if *id == first && !*joins {
		if err := node.BootstrapCluster(configuration).Error(); err != raft.ErrCantBootstrap {
			must(err)
		}
	}
	writes := &writer{node: node}
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		var wanted order
		must(json.Unmarshal(lines.Bytes(), &wanted))
		answer, err := json.Marshal(obey(node, fsm, writes, wanted))
		must(err)
		fmt.Println(string(answer))
	}
	node.Shutdown().Error()
}

// writer writes all the time, while this node leads.
type writer struct {
	node                  *raft.Raft
	acknowledged, unknown atomic.Int64
	over                  atomic.Bool
	running               sync.WaitGroup
}

func (w *writer) run() {
	for !w.over.Load() {
		time.Sleep(2 * time.Millisecond)
		switch write(w.node) {
		case "acknowledged":
			w.acknowledged.Add(1)
		case "unknown":
			w.unknown.Add(1)
		}
	}
}

// restore has the whole cluster take over the present state as if it were a backup.
func restore(node *raft.Raft) string {
	taken := node.Snapshot()
	if err := taken.Error(); err != nil {
		return err.Error()
	}
	meta, content, err := taken.Open()
	must(err)
	defer content.Close()
	if err := node.Restore(meta, content, patience); err != nil {
		return err.Error()
	}
	return ""
}

// write tries once, and returns what has become of it.
func write(node *raft.Raft) string {
	err := node.Apply([]byte("x"), time.Second).Error()
	switch {
	case err == nil:
		return "acknowledged"
	case isRefusal(err):
		return "refused"
	}
	return "unknown"
}

// isRefusal tells whether an error says that a command has certainly no effect.
func isRefusal(err error) bool {
	return err == raft.ErrNotLeader || err == raft.ErrEnqueueTimeout ||
		err == raft.ErrLeadershipTransferInProgress
}

func changed(future raft.Future) string {
	if err := future.Error(); err != nil {
		return err.Error()
	}
	return ""
}

func obey(node *raft.Raft, fsm *counter, writes *writer, o order) any {
	id, address := raft.ServerID(o.ID), raft.ServerAddress(o.Address)
	switch o.Do {
	case "leader":
		for {
			if _, leader := node.LeaderWithID(); leader != "" {
				return leader
			}
			time.Sleep(10 * time.Millisecond)
		}
	case "usage":
		var used syscall.Rusage
		must(syscall.Getrusage(syscall.RUSAGE_SELF, &used))
		seconds := func(t syscall.Timeval) float64 { return float64(t.Sec) + float64(t.Usec)/1e6 }
		return map[string]any{"cpu": seconds(used.Utime) + seconds(used.Stime), "switches": used.Nvcsw}
	case "snapshot":
		return changed(node.Snapshot())
	case "transfer":
		return changed(node.LeadershipTransferToServer(id, address))
	case "add":
		return changed(node.AddVoter(id, address, 0, patience))
	case "follow":
		return changed(node.AddNonvoter(id, address, 0, patience))
	case "remove":
		return changed(node.RemoveServer(id, 0, patience))
	case "restore":
		return restore(node)
	case "count":
		return fsm.count
	case "begin":
		writes.running.Go(writes.run)
		return nil
	case "end":
		writes.over.Store(true)
		writes.running.Wait() // the last write has an answer, too
		return []int64{writes.acknowledged.Load(), writes.unknown.Load()}
	case "applied":
		return node.AppliedIndex()
	case "write":
		return write(node)
	case "paced":
		return paced(node, o)
	case "callers":
		return callers(node, o)
	}
	return outstanding(node, o)
}

// paced starts writes or reads at a fixed rate, waits for all of them, and returns their number.
func paced(node *raft.Raft, o order) any {
	command := make([]byte, o.Bytes)
	interval := time.Duration(o.Seconds / float64(o.Count) * float64(time.Second))
	began := time.Now()
	var all sync.WaitGroup
	for i := range o.Count {
		time.Sleep(time.Until(began.Add(time.Duration(i) * interval)))
		all.Go(func() { // both methods block until the leader takes the request
			if o.Operation == "read" {
				must(node.VerifyLeader().Error())
			} else {
				must(node.Apply(command, patience).Error())
			}
		})
	}
	all.Wait()
	return o.Count
}

func callers(node *raft.Raft, o order) any {
	command := make([]byte, o.Bytes)
	operation := func() error { return node.Apply(command, patience).Error() }
	switch o.Operation {
	case "verify_leader":
		operation = func() error { return node.VerifyLeader().Error() }
	case "barrier":
		operation = func() error { return node.Barrier(patience).Error() }
	}
	length := time.Duration(o.Seconds * float64(time.Second))
	waits := make([][]time.Duration, o.Count)
	began := time.Now()
	var all sync.WaitGroup
	for i := range waits {
		all.Go(func() {
			for last := time.Now(); last.Sub(began) < length; {
				must(operation())
				now := time.Now()
				waits[i] = append(waits[i], now.Sub(last))
				last = now
			}
		})
	}
	all.Wait()
	return summary(slices.Concat(waits...), time.Since(began))
}

func outstanding(node *raft.Raft, o order) any {
	type sent struct {
		at     time.Time
		future raft.ApplyFuture
	}
	command := make([]byte, o.Bytes)
	length := time.Duration(o.Seconds * float64(time.Second))
	var pending []sent
	var waits []time.Duration
	take := func(count int) {
		for _, s := range pending[:count] {
			must(s.future.Error())
			waits = append(waits, time.Since(s.at))
		}
		pending = pending[count:]
	}
	began := time.Now()
	for time.Since(began) < length {
		for len(pending) < o.Count {
			pending = append(pending, sent{time.Now(), node.Apply(command, patience)})
		}
		take(o.Count / 4)
	}
	take(len(pending))
	return summary(waits, time.Since(began))
}

func summary(waits []time.Duration, took time.Duration) any {
	slices.Sort(waits)
	at := func(part float64) float64 {
		return waits[int(part*float64(len(waits)-1))].Seconds() * 1e3
	}
	return map[string]any{
		"rate": float64(len(waits)) / took.Seconds(),
		"p50":  at(0.5), "p99": at(0.99), "p999": at(0.999),
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
