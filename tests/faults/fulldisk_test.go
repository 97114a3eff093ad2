//go:build unix

package faults_test

import (
	"bufio"
	"context"
	crand "crypto/rand"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestFullDisk fills the server's disk and then frees the space. If the server crashes, the test restarts it.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	small := []string{"--wiredTigerEngineConfigString", "log=(file_max=4MB)"} // limits the space preallocated for the journal
	for _, topology := range topologies {
		t.Run(topology.name, func(t *testing.T) {
			t.Parallel()
			seed := mongotest.Seed(t)
			rnd := rand.New(rand.NewPCG(seed, 1000))
			opts := topology.opts
			opts.Args = append(small[:2:2], opts.Args...)
			cluster := mongotest.Start(t, opts)
			disk := mountSmallDisk(t, cluster.Node(0))
			w := workloadConfig{
				fault: "a full disk", kind: "disk-full", topology: topology.name, seed: seed, committers: 16, workersPerRole: 2, transactions: opts.ReplicaSet,
				checkClient: cluster.Client(longSelectionTimeout), client: roundRobin(cluster.Client(shortSelectionTimeout)),
			}.start(t)
			for range min(faultCount(t, 1), 3) { // the workload's data accumulates on the small disk
				randomPause(rnd)
				write := newBallastWriter(t, cluster.Node(0))
				freeSpace := fillDisk(t, disk)
				write(w)
				randomPause(rnd)
				w.addFaults(1)
				freeSpace()
				dropBallast(t, cluster.Node(0))
			}
			randomPause(rnd)
			w.finish(t)
		})
	}
}

// dropBallast drops the filler database, restarting the server if necessary. It retries because a server
// whose writes failed may crash with a delay.
func dropBallast(t *testing.T, n *mongotest.Node) {
	t.Helper()
	var err error
	for range 3 {
		if !isWritable(t, n) {
			n.Restart()
		}
		if err = n.Client(longSelectionTimeout).Database("ballast").Drop(t.Context()); err == nil {
			return
		}
	}
	require.NoError(t, err)
}

const diskSize = "160m"

// mountSmallDisk moves the server's data to a small tmpfs, which is unmounted when the test or its process
// ends.
func mountSmallDisk(t *testing.T, n *mongotest.Node) (folder string) {
	t.Helper()
	var opts struct {
		Parsed struct {
			Storage struct {
				DBPath string `bson:"dbPath"`
			}
		}
	}
	require.NoError(t, n.Client().Database("admin").RunCommand(t.Context(), bson.D{{Key: "getCmdLineOpts", Value: 1}}).Decode(&opts))
	folder = opts.Parsed.Storage.DBPath
	n.Kill()
	kept := t.TempDir()
	require.NoError(t, os.CopyFS(filepath.Join(kept, "data"), os.DirFS(folder)))
	const script = `mount -t tmpfs -o size=$2 mongostore "$1" || exit 1; trap '' INT TERM HUP; echo mounted; cat >/dev/null; umount -l "$1"`
	cmd := exec.Command("/bin/sh", "-c", script, "disk", folder, diskSize)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // the script must end on EOF, not on a signal
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	output, _ := bufio.NewReader(stdout).ReadString('\n')
	t.Cleanup(func() {
		n.Kill()
		_ = stdin.Close()
		_, _ = io.Copy(io.Discard, stdout)
		_ = cmd.Wait()
	})
	if output != "mounted\n" {
		_ = cmd.Wait()
		t.Skipf("cannot mount a tmpfs for the server (requires root and permission to mount): %s", strings.TrimSpace(stderr.String()))
	}
	require.NoError(t, os.CopyFS(folder, os.DirFS(filepath.Join(kept, "data"))))
	n.Restart()
	// MongoDB 8 refuses index builds with less than 500 MB free; MongoDB 6 rejects this parameter.
	_ = n.Client().Database("admin").RunCommand(t.Context(), bson.D{{Key: "setParameter", Value: 1}, {Key: "indexBuildMinAvailableDiskSpaceMB", Value: 0}})
	return folder
}

// fillDisk writes a file that takes all free space, and returns a function that removes the file.
func fillDisk(t *testing.T, disk string) (freeSpace func()) {
	t.Helper()
	name := filepath.Join(disk, "ballast")
	f, err := os.Create(name)
	require.NoError(t, err)
	block := make([]byte, 64<<10)
	for err == nil {
		_, err = f.Write(block)
	}
	require.ErrorIs(t, err, syscall.ENOSPC)
	return func() {
		require.NoError(t, errors.Join(f.Close(), os.Remove(name)))
	}
}

// newBallastWriter returns a function that inserts large documents until the server's preallocated files are
// full and the workload's commits fail.
func newBallastWriter(t *testing.T, n *mongotest.Node) (write func(w *workloads)) {
	t.Helper()
	client := n.Client(shortSelectionTimeout)
	weights := client.Database("ballast").Collection("weights", options.Collection().SetWriteConcern(writeconcern.Journaled()))
	weight := make([]byte, 256<<10)
	insert := func() {
		_, _ = crand.Read(weight) // random data does not compress
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _ = weights.InsertOne(ctx, bson.D{{Key: "weight", Value: weight}})
	}
	insert() // create the collection's file while there is space
	return func(w *workloads) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for before := w.failed(); w.failed() == before; insert() {
			require.NoError(t, ctx.Err(), "no commit failed although the disk is full")
		}
	}
}

// isWritable reports whether the server accepts writes within three seconds.
func isWritable(t *testing.T, n *mongotest.Node) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	return mongod.WaitWritable(ctx, n.URI()) == nil
}
