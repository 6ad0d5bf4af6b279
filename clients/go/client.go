// Package dray connects to a dray cluster. The generated messages are in dray/api/v1.
package dray

//go:generate buf generate

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	apiv1 "dray/api/v1"
)

const (
	connectTimeout = 3 * time.Second
	attemptTimeout = 10 * time.Second
	composeTimeout = 400 * time.Second // to load files and pull images
	retryPeriod    = 30 * time.Second  // outlasts a leader election
	retryInterval  = 250 * time.Millisecond
)

// Client has a method for each RPC, and is safe for concurrent use. Unary calls are retried on the
// next manager; a stream is opened on a manager that responds. Failed calls return an *Error.
type Client struct {
	apiv1.ClusterServiceClient
	managers *failover
}

// Connect returns a client for a saved context; see LoadContext.
func Connect(contextName string) (*Client, error) {
	config, err := LoadContext(contextName)
	if err != nil {
		return nil, err
	}
	return NewClient(config)
}

// NewClient returns a client that connects on first use.
func NewClient(config Config) (*Client, error) {
	if len(config.Hosts) == 0 || config.TLS == nil {
		return nil, errors.New("a client needs the address of a manager and a TLS configuration")
	}
	managers := &failover{}
	client := &Client{apiv1.NewClusterServiceClient(managers), managers}
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = connectTimeout
	for _, host := range config.Hosts {
		connection, err := grpc.NewClient("passthrough:///"+host,
			grpc.WithTransportCredentials(credentials.NewTLS(config.TLS)),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
			grpc.WithNoProxy(),
		)
		if err != nil {
			return nil, errors.Join(err, client.Close())
		}
		managers.connections = append(managers.connections, connection)
	}
	return client, nil
}

// Close closes all connections.
func (c *Client) Close() (err error) {
	for _, connection := range c.managers.connections {
		err = errors.Join(err, connection.Close())
	}
	return err
}

// failover uses one manager until it fails. gRPC's own balancers would stay with a manager that
// accepts connections but has lost its quorum.
type failover struct {
	connections []*grpc.ClientConn
	current     atomic.Int32
}

func (f *failover) handleResult(index int32, err error, trailer metadata.MD) error {
	err = decodeError(err, trailer)
	if shouldRetry(err) {
		f.current.CompareAndSwap(index, (index+1)%int32(len(f.connections)))
	}
	return err
}

func (f *failover) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	request = addRequestID(request.(proto.Message))
	timeout := attemptTimeout
	if method == apiv1.ClusterService_ApplyCompose_FullMethodName {
		timeout = composeTimeout
	}
	for start, attempts := time.Now(), 1; ; attempts++ {
		var trailer metadata.MD
		index := f.current.Load()
		attempt, cancel := context.WithTimeout(ctx, timeout)
		err := f.connections[index].Invoke(attempt, method, request, response, append(slices.Clip(options), grpc.Trailer(&trailer))...)
		cancel()
		err = f.handleResult(index, err, trailer)
		isExhausted := time.Since(start) > retryPeriod && attempts >= len(f.connections)
		if !shouldRetry(err) || isExhausted || !waitForRetry(ctx) {
			return err
		}
	}
}

func (f *failover) NewStream(ctx context.Context, kind *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	// A stream cannot be retried, so a unary call finds a manager first.
	if _, err := apiv1.NewClusterServiceClient(f).GetClusterInfo(ctx, &apiv1.GetClusterInfoRequest{}); err != nil {
		return nil, err
	}
	index := f.current.Load()
	opened, err := f.connections[index].NewStream(ctx, kind, method, options...)
	if err != nil {
		return nil, f.handleResult(index, err, nil)
	}
	return &stream{opened, f, index}, nil
}

type stream struct {
	grpc.ClientStream
	managers *failover
	index    int32
}

func (s *stream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil {
		return s.managers.handleResult(s.index, err, s.Trailer())
	}
	return nil
}

// addRequestID returns a copy of a write with a new id, unless it has one.
func addRequestID(request proto.Message) proto.Message {
	write, isWrite := request.(interface{ GetWrite() *apiv1.WriteOptions })
	if !isWrite || len(write.GetWrite().GetRequestId()) > 0 {
		return request
	}
	clone := request.ProtoReflect().New()
	proto.Merge(clone.Interface(), request)
	options := clone.Mutable(clone.Descriptor().Fields().ByName("write")).Message().Interface().(*apiv1.WriteOptions)
	options.RequestId = make([]byte, 16)
	rand.Read(options.RequestId)
	return clone.Interface()
}

// waitForRetry returns false if the context ends first.
func waitForRetry(ctx context.Context) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(retryInterval):
		return true
	}
}
