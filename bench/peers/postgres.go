package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// postgresServer is a PostgreSQL server that this process started in a temporary directory.
type postgresServer struct {
	cmd           *exec.Cmd
	dir           string
	port          int
	cancelCleanup func() // cancels the cleanup that runs if this process dies
	admin         *pgx.Conn
}

// postgresSettings enlarge the buffers and the write-ahead log, and keep PostgreSQL's default durability.
var postgresSettings = []string{
	"fsync=on", "synchronous_commit=on", "shared_buffers=1GB", "max_wal_size=4GB", "max_connections=200",
}

// startPostgres starts an empty server, with settings in addition to postgresSettings.
func startPostgres(ctx context.Context, settings ...string) (*postgresServer, error) {
	initdb := []string{"initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-instructions"}
	return startPostgresFrom(ctx, initdb, settings)
}

// startPostgresFrom starts a server on the data directory that the command line create fills.
func startPostgresFrom(ctx context.Context, create, settings []string) (*postgresServer, error) {
	binaries, err := findPostgres(ctx)
	if err != nil {
		return nil, err
	}
	p := &postgresServer{port: 20000 + rand.IntN(12000), cancelCleanup: func() {}}
	if p.dir, err = os.MkdirTemp("", "mongostore-postgres-"); err != nil {
		return nil, err
	}
	if err := p.start(ctx, binaries, create, settings); err != nil {
		p.stop()
		return nil, fmt.Errorf("start PostgreSQL: %w", err)
	}
	return p, nil
}

func (p *postgresServer) start(ctx context.Context, binaries string, create, settings []string) error {
	attributes, err := prepareServerUser(p.dir)
	if err != nil {
		return err
	}
	command := func(name string, args ...string) *exec.Cmd {
		cmd := exec.Command(filepath.Join(binaries, name), append([]string{"-D", filepath.Join(p.dir, "data")}, args...)...)
		cmd.Dir = p.dir
		cmd.SysProcAttr = attributes
		return cmd
	}
	out, err := command(create[0], create[1:]...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w: %s", create[0], err, lastLine(out))
	}
	args := []string{"-k", p.dir, "-h", "127.0.0.1", "-p", strconv.Itoa(p.port)}
	for _, setting := range slices.Concat(postgresSettings, settings) {
		args = append(args, "-c", setting)
	}
	log, err := os.Create(filepath.Join(p.dir, "log"))
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }() // the server has its own descriptor
	p.cmd = command("postgres", args...)
	p.cmd.Stdout = log
	p.cmd.Stderr = log
	if err := p.cmd.Start(); err != nil {
		return err
	}
	p.cancelCleanup, err = mongod.RunOnExit("/bin/sh", "-c", `kill -QUIT "$1"; sleep 1; rm -rf "$2"`, "sh", strconv.Itoa(p.cmd.Process.Pid), p.dir)
	if err != nil {
		return err
	}
	return p.connect(ctx)
}

// connect waits up to 30 seconds for the server to accept a connection.
func (p *postgresServer) connect(ctx context.Context) (err error) {
	for range 300 {
		if p.admin, err = pgx.Connect(ctx, p.uri("postgres")); err == nil {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	log, _ := os.ReadFile(filepath.Join(p.dir, "log"))
	return fmt.Errorf("%w: %s", err, lastLine(log))
}

func lastLine(text []byte) string {
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return lines[len(lines)-1]
}

func (p *postgresServer) addr() string { return "127.0.0.1:" + strconv.Itoa(p.port) }

func (p *postgresServer) uri(database string) string {
	return fmt.Sprintf("postgres://postgres@%s/%s?sslmode=disable", p.addr(), database)
}

// stop shuts the server down and removes its directory.
func (p *postgresServer) stop() {
	if p.admin != nil {
		_ = p.admin.Close(context.Background())
	}
	if p.cmd != nil && p.cmd.Process != nil {
		_ = p.cmd.Process.Signal(syscall.SIGINT) // SIGINT is PostgreSQL's fast shutdown
		_ = p.cmd.Wait()
	}
	p.cancelCleanup()
	if err := os.RemoveAll(p.dir); err != nil {
		fmt.Fprintln(os.Stderr, "bench/peers:", err)
	}
}

func (p *postgresServer) recreateDatabase(ctx context.Context, database string) (string, error) {
	for _, command := range []string{"DROP DATABASE IF EXISTS " + database + " WITH (FORCE)", "CREATE DATABASE " + database, "CHECKPOINT"} {
		if _, err := p.admin.Exec(ctx, command); err != nil {
			return "", err
		}
	}
	return p.uri(database) + "&pool_max_conns=" + strconv.Itoa(jobs.Concurrency), nil
}

func (p *postgresServer) dropAndCheckpoint(ctx context.Context, databases ...string) error {
	for _, database := range databases {
		if _, err := p.admin.Exec(ctx, "DROP DATABASE IF EXISTS "+database+" WITH (FORCE)"); err != nil {
			return err
		}
	}
	_, err := p.admin.Exec(ctx, "CHECKPOINT")
	return err
}

func (p *postgresServer) usage(ctx context.Context) (u usage, err error) {
	if err := p.admin.QueryRow(ctx, "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint").Scan(&u.logBytes); err != nil {
		return u, err
	}
	u.cpu, err = processTreeCPU(p.cmd.Process.Pid)
	return u, err
}

func (p *postgresServer) version(ctx context.Context) (version string, err error) {
	err = p.admin.QueryRow(ctx, "SELECT current_setting('server_version')").Scan(&version)
	number, _, _ := strings.Cut(version, " ")
	return "PostgreSQL " + number, err
}

// processTreeCPU returns the CPU time of a process and its children, including children that have exited.
func processTreeCPU(parent int) (time.Duration, error) {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil || len(stats) == 0 {
		return 0, errors.Join(errors.New("cannot read PostgreSQL's CPU time: /proc is not available"), err)
	}
	var ticks int64
	for _, path := range stats {
		text, err := os.ReadFile(path)
		if err != nil {
			continue // the process has exited
		}
		pid := filepath.Base(filepath.Dir(path))
		_, rest, _ := strings.Cut(string(text), ") ") // skip the PID and the command name
		fields := strings.Fields(rest)
		const (
			ppid   = 1
			utime  = 11
			cutime = 13
			last   = 15
		)
		if len(fields) < last || pid != strconv.Itoa(parent) && fields[ppid] != strconv.Itoa(parent) {
			continue
		}
		end := cutime
		if pid == strconv.Itoa(parent) {
			end = last // include the time of exited children
		}
		for _, field := range fields[utime:end] {
			n, _ := strconv.ParseInt(field, 10, 64)
			ticks += n
		}
	}
	const perSecond = 100 // USER_HZ on Linux
	return time.Duration(ticks) * time.Second / perSecond, nil
}
