// The same program as a server of the torture bench: the orders of tests/faults/torture/member.py.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	boltdb "github.com/hashicorp/raft-boltdb/v2"
)

// settings are those of tests/faults/torture/member.py.
type settings struct {
	ID, Folder, Bind string
	Links            map[string]int
	Timeout          float64
	ReadsAreStale    bool `json:"reads_are_stale"`
}

// registers applies the commands of the Python servers, and writes snapshots of the same bytes.
type registers struct {
	sync.Mutex
	values map[string]string // all values that a key has had; the last one counts
}

// get returns the value of a key, or an empty one.
func (r *registers) get(key string) string {
	r.Lock()
	defer r.Unlock()
	all := r.values[key]
	return all[strings.LastIndex(all, " ")+1:]
}

func (r *registers) Apply(log *raft.Log) any {
	var command []string // null becomes an empty string
	must(json.Unmarshal(log.Data, &command))
	key, value := command[0], command[1]
	if len(command) == 3 && r.get(key) != command[2] {
		return false
	}
	r.Lock()
	defer r.Unlock()
	r.values[key] += " " + value
	return true
}

func (r *registers) Snapshot() (raft.FSMSnapshot, error) {
	r.Lock()
	defer r.Unlock()
	return &registers{values: maps.Clone(r.values)}, nil
}

func (r *registers) encode() []byte {
	r.Lock()
	defer r.Unlock()
	encoded, err := json.Marshal(r.values)
	must(err)
	return encoded
}

func (r *registers) Release() {}
func (r *registers) Persist(sink raft.SnapshotSink) error {
	if _, err := sink.Write(r.encode()); err != nil {
		return err
	}
	return sink.Close()
}

func (r *registers) Restore(snapshot io.ReadCloser) error {
	values := map[string]string{}
	if err := json.NewDecoder(snapshot).Decode(&values); err != nil {
		return err
	}
	r.Lock()
	defer r.Unlock()
	r.values = values
	return nil
}

// addressOf returns a server's address in configurations. Nobody dials it, the links know the way.
func addressOf(id string) raft.ServerAddress { return raft.ServerAddress(id + ":1") }

// ServerAddr returns where the link to another server begins. Raft also asks for the server's own
// address, to tell it to the others.
func (s settings) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	if string(id) == s.ID {
		return addressOf(s.ID), nil
	}
	return raft.ServerAddress(fmt.Sprintf("127.0.0.1:%d", s.Links[string(id)])), nil
}

// torture is one server of the torture bench until standard input ends.
func torture(text string) {
	var s settings
	must(json.Unmarshal([]byte(text), &s))
	must(os.MkdirAll(s.Folder, 0o700))
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(s.ID)
	config.SnapshotInterval = 2 * time.Second
	config.SnapshotThreshold = 200
	config.TrailingLogs = 20
	if s.Timeout > 0 {
		config.HeartbeatTimeout = time.Duration(s.Timeout * float64(time.Second))
		config.ElectionTimeout = config.HeartbeatTimeout
		config.LeaderLeaseTimeout = config.HeartbeatTimeout * 3 / 4
	}
	store, err := boltdb.NewBoltStore(filepath.Join(s.Folder, "raft.db"))
	must(err)
	snapshots, err := raft.NewFileSnapshotStore(s.Folder, 2, os.Stderr)
	must(err)
	// With the default of 2 requests in flight, a leader can deadlock after a follower has rejected
	// one (hashicorp/raft#612). A long pipeline avoids that, and still tests pipelined requests.
	transport, err := raft.NewTCPTransportWithConfig(s.Bind, nil, &raft.NetworkTransportConfig{
		ServerAddressProvider: s, MaxPool: 3, MaxRPCsInFlight: 130, Timeout: 10 * time.Second})
	must(err)
	machine := &registers{values: map[string]string{}}
	node, err := raft.NewRaft(config, machine, store, store, snapshots, transport)
	must(err)

	clients, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	go func() {
		for {
			client, err := clients.Accept()
			must(err)
			go serve(client, member{s, node, machine})
		}
	}()
	go func() { // the bench starts a server again that has shut itself down
		for node.State() != raft.Shutdown {
			time.Sleep(200 * time.Millisecond)
		}
		os.Exit(0)
	}()
	fmt.Println(clients.Addr().(*net.TCPAddr).Port)
	io.Copy(io.Discard, os.Stdin)
}

type request struct {
	Do, Key, Value, Server string
	Expected               *string
	Servers                []string
}

// serve answers one request after the other, until the client goes.
func serve(client net.Conn, m member) {
	defer client.Close()
	requests, answers := json.NewDecoder(client), json.NewEncoder(client)
	for {
		var r request
		if requests.Decode(&r) != nil {
			return
		}
		value, err := m.answer(r)
		answer := map[string]any{"ok": value}
		if isRefusal(err) {
			_, leader := m.node.LeaderWithID()
			answer = map[string]any{"refused": err.Error(), "leader": leader}
		} else if err != nil {
			answer = map[string]any{"unknown": err.Error()}
		}
		if answers.Encode(answer) != nil {
			return
		}
	}
}

type member struct {
	settings
	node    *raft.Raft
	machine *registers
}

func (m member) apply(command ...any) (any, error) {
	data, err := json.Marshal(command)
	must(err)
	future := m.node.Apply(data, time.Second/2)
	if err := future.Error(); err != nil {
		return nil, err
	}
	return future.Response(), nil
}

// answer carries a request out. It may take long: the client waits as long as it likes.
func (m member) answer(r request) (any, error) {
	id, address := raft.ServerID(r.Server), addressOf(r.Server)
	switch r.Do {
	case "write":
		return m.apply(r.Key, r.Value)
	case "cas":
		return m.apply(r.Key, r.Value, r.Expected)
	case "read":
		// VerifyLeader is not enough: a new leader may have to apply what was acknowledged before.
		if !m.ReadsAreStale {
			if err := m.node.Barrier(time.Second / 2).Error(); err != nil {
				return nil, err
			}
		}
		if value := m.machine.get(r.Key); value != "" {
			return value, nil
		}
		return nil, nil
	case "status":
		servers := map[string]string{}
		for _, server := range m.node.GetConfiguration().Configuration().Servers {
			servers[string(server.ID)] = strings.ToUpper(server.Suffrage.String())
		}
		return map[string]any{
			"state": m.node.State().String(), "term": m.node.CurrentTerm(), "servers": servers,
		}, nil
	case "state":
		return []any{m.node.AppliedIndex(), string(m.machine.encode())}, nil
	case "bootstrap":
		var configuration raft.Configuration
		for _, name := range r.Servers {
			configuration.Servers = append(configuration.Servers,
				raft.Server{ID: raft.ServerID(name), Address: addressOf(name)})
		}
		return nil, m.node.BootstrapCluster(configuration).Error()
	case "add":
		return nil, m.node.AddVoter(id, address, 0, patience).Error()
	case "demote":
		return nil, m.node.DemoteVoter(id, 0, patience).Error()
	case "remove":
		return nil, m.node.RemoveServer(id, 0, patience).Error()
	case "snapshot":
		return nil, m.node.Snapshot().Error()
	case "transfer":
		return nil, m.node.LeadershipTransfer().Error()
	}
	return nil, fmt.Errorf("unknown order %q", r.Do)
}
